package queues

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
)

// rewind implements fsm.Type.Rewind. In key order, a queue's row comes before its tasks, so rewindQueue resets the queue's sweep
// time before rewindTask schedules a sweep for each task's timers.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	switch key[0] {
	case queueRows.Prefix:
		return rewindQueue(tx, string(key[keyHeader:]), r)
	case tasks.Prefix:
		return rewindTask(tx, string(key[1:]), r)
	}

	return cmp.Or(
		uniques.Rewind(tx, key, func(u *state.Unique) { fsm.RewindTimes(r.Deadline, &u.HeldUntil) }),
		windows.Rewind(tx, key, func(w *state.Window) { fsm.RewindTimes(r.Deadline, &w.HeldUntil) }),
		jobs.Rewind(tx, key, func(j *state.Job) { fsm.RewindTimes(r.Past, &j.StartedAt, &j.FinishedAt) }),
		workflows.Rewind(tx, key, r),
		schedules.Rewind(tx, key, r),
	)
}

func rewindQueue(tx *fsm.Tx, name string, r fsm.Rewind) error {
	q, err := openQueue(tx, name)
	if err != nil {
		return err
	}

	fsm.RewindTimes(r.Deadline, &q.PausedUntil)
	q.Periods = slices.DeleteFunc(q.Periods, func(p *state.Period) bool { return p.StartedAt > q.now })
	q.LastDeadPosition = min(q.LastDeadPosition, uint64(q.now)<<deadPositionBits)
	if q.RecheckFrom != nil { // the leases' expiry times change, which invalidates the cursor, so restart the recheck
		q.RecheckFrom = &state.LeasePosition{}
	}
	if q.ConvertFrom != nil { // so do the deadlines
		q.ConvertFrom = &state.LeasePosition{}
	}

	if s := q.Settings.Sqs; s != nil {
		fsm.RewindTimes(r.Past, &s.CreatedAt, &s.ChangedAt)
	}

	for _, m := range q.MoveTasks {
		fsm.RewindTimes(r.Past, &m.StartedAt, &m.NextAt, &m.FinishedAt)
	}

	q.SweepAt = 0
	q.wake()
	return q.planSweep()
}

func rewindTask(tx *fsm.Tx, key string, r fsm.Rewind) error {
	t, err := tasks.GetNoCopy(tx, key)
	if err != nil || t == nil {
		return err
	}

	q, err := openQueue(tx, t.Queue)
	if err != nil {
		return err
	}

	before := entriesOf(t)
	created := fsm.Time(t.CreatedAt)

	changed := fsm.Time(t.CreatedAt)
	for _, step := range t.Timeline {
		changed = fsm.Time(step.At)
		fsm.RewindTimes(r.Past, &step.At)
	}

	t.RunAt = int64(r.Due(fsm.Time(t.RunAt), changed))
	t.ExpiresAt = int64(r.Due(fsm.Time(t.ExpiresAt), created))
	t.UniqueUntil = int64(r.Due(fsm.Time(t.UniqueUntil), created))
	t.DeadPosition = min(t.DeadPosition, uint64(q.now)<<deadPositionBits)
	fsm.RewindTimes(r.Past, &t.CreatedAt, &t.FinishedAt, &t.FirstReceivedAt, &t.RetainedFrom)

	fsm.RewindTimes(r.Deadline, &t.GraceEndsAt)
	if t.Progress != nil {
		fsm.RewindTimes(r.Past, &t.Progress.At)
	}

	if t.Lease != nil {
		fsm.RewindTimes(r.Past, &t.Lease.StartedAt)
		fsm.RewindTimes(r.Deadline, &t.Lease.ExpiresAt)
	}
	return q.store(t, before)
}
