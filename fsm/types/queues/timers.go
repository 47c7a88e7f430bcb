package queues

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

const (
	// maxSteps bounds the apply time of a command: it fires at most this many timers, or examines this many tasks for a job.
	maxSteps = 1000
	// One Sweep log entry can cover up to fsm.MaxSweep queues. To bound its apply time, only the first fullSweeps queues get a
	// budget of maxSteps. The others get shortSteps.
	fullSweeps = 4
	shortSteps = 32
	// sweepIntervalMs is the granularity of sweep times. Leases and reads do not wait for sweeps.
	sweepIntervalMs = 1000
)

// The ordered sets that act as timer queues: the first task of each is the next one due; see dueAt.
var (
	timerSets     = [4]setKind{setLeased, setExpiring, setRetained, setDelayed}
	retentionSets = [4]setKind{setFinished, setBodiless, setDead, setFailed}
)

// dueAt returns when the timer of the task at set position e fires, or when its retention ends. It returns 0 if neither applies.
func (q *queue) dueAt(e setEntry) int64 {
	switch keepDead := q.Settings.GetDeadRetentionMs(); {
	case e.kind == setRetained:
		return int64(e.rank) + q.messageRetention()
	case slices.Contains(timerSets[:], e.kind):
		return int64(e.rank)
	case e.kind == setFinished, e.kind == setBodiless:
		return int64(e.rank) + q.retention()
	case e.kind == setFailed && keepDead > 0:
		return int64(e.rank) + keepDead
	case e.kind == setDead && keepDead > 0:
		return int64(e.rank>>deadPositionBits) + keepDead
	}
	return 0
}

// earlier returns the earlier of two times, where 0 means never.
func earlier(a, b int64) int64 { return min(cmp.Or(a, b), cmp.Or(b, a)) }

type timer struct {
	at   int64 // 0 if there is none
	kind setKind
	id   uint64
}

// firstTimer returns the earliest timer in the given sets.
func (q *queue) firstTimer(kinds ...setKind) (first timer, err error) {
	for _, kind := range kinds {
		k, ok, err := q.set(kind).First(q.r)
		if err != nil {
			return timer{}, err
		}
		if at := q.dueAt(setEntry{kind, k.Rank}); ok && earlier(at, first.at) != first.at {
			first = timer{at, kind, k.ID}
		}
	}
	return first, nil
}

// nextDue returns when the next timer is due or a timed pause ends, whichever is earlier. It returns 0 if there is neither.
func (q *queue) nextDue() (int64, error) {
	first, err := q.firstTimer(timerSets[:]...)
	return earlier(first.at, q.PausedUntil), err
}

// registerTimer is called before e is inserted into its set. It schedules a sweep for the entry's due time, and wakes the workers
// if they would otherwise sleep past that time.
func (q *queue) registerTimer(e setEntry) error {
	at := q.dueAt(e)
	q.sweepBy(at)
	if q.woken || !slices.Contains(timerSets[:], e.kind) {
		return nil
	}

	first, err := q.firstTimer(e.kind)
	if first.at == 0 || at < first.at {
		q.wake()
	}
	return err
}

// sweepBy schedules a sweep of the queue soon after the time at, unless at is 0 or an earlier sweep is scheduled. The caller must
// save the queue.
func (q *queue) sweepBy(at int64) {
	if at > q.now {
		at = (at + sweepIntervalMs - 1) / sweepIntervalMs * sweepIntervalMs
	} else if at != 0 {
		at = q.now
	}

	if earlier(at, q.SweepAt) != q.SweepAt {
		q.SweepAt = at
		q.tx.ExpireAt(append([]byte{queueRows.Prefix}, q.key()...), fsm.Time(at))
	}
}

func advance(q *queue, _ *state.QueueRef) (*state.Available, error) {
	if err := q.advance(); err != nil {
		return nil, err
	}
	return q.available(nil)
}

// advance fires up to maxSteps timers that are due, earliest first.
func (q *queue) advance() error {
	q.endPause()
	return q.fire(timerSets[:], maxSteps)
}

func (q *queue) endPause() {
	if q.Paused && !q.paused() {
		q.Paused = false
		q.PausedUntil = 0
		q.PauseMs = 0
		q.save()
		q.wake()
	}
}

// fire fires up to steps due timers from the given sets, earliest first.
func (q *queue) fire(kinds []setKind, steps int) error {
	for range steps {
		first, err := q.firstTimer(kinds...)
		if first.at == 0 || first.at > q.now || q.effort >= maxEffort {
			return err
		}

		t, err := q.firstTask(q.set(first.kind), first.id, steps)
		if err != nil {
			return err
		}

		switch first.kind {
		case setDelayed:
			err = q.move(t, state.State_READY, change{event: state.Transition_DUE})
		case setLeased:
			err = q.onLeaseTimer(t)
		case setExpiring:
			err = q.onDeadline(t)
		case setRetained:
			reason := q.withCause(storedRetention, t.Error)
			err = q.move(t, state.State_EXPIRED, change{event: state.Transition_EXPIRED, err: reason, edit: func() { q.dropBody(t) }})
		default:
			err = q.purge(t)
		}

		if err != nil {
			return err
		}
	}

	return nil
}

// onDeadline expires a task whose deadline has passed.
func (q *queue) onDeadline(t *state.Task) error {
	if !t.FromSqs || !q.atMessagesLevel() {
		return q.move(t, state.State_EXPIRED, change{event: state.Transition_EXPIRED, err: q.withCause(storedExpired, t.Error)})
	}

	// The retention period may have been extended since the message was sent.
	before := entriesOf(t)
	q.convertDeadline(t)
	return q.store(t, before)
}

// convertDeadline makes a message follow the queue's current retention period if it was sent below fsm.MessagesLevel, which stored
// the end of that period as a deadline. The caller must store the task.
func (q *queue) convertDeadline(t *state.Task) {
	if t.FromSqs && t.ExpiresAt != 0 && unfinished(t.State) && q.atMessagesLevel() {
		t.ExpiresAt = 0
		t.RetainedFrom = t.CreatedAt
	}
}

// convertDeadlines calls convertDeadline for up to steps tasks, starting at the cursor ConvertFrom, so that a shortened retention
// period applies to them. Leased tasks are converted when their lease ends.
func (q *queue) convertDeadlines(steps int) error {
	from := q.ConvertFrom
	if from == nil {
		return nil
	}

	keys, err := q.set(setExpiring).From(q.r, ordered.Key{Rank: from.ExpiresAt, ID: from.Id}, steps+1)
	if err != nil {
		return err
	}

	for i, k := range keys {
		if i == steps {
			q.ConvertFrom = &state.LeasePosition{ExpiresAt: k.Rank, Id: k.ID}
			return nil
		}

		t, err := q.task(k.ID)
		if err != nil {
			return err
		}
		if !t.FromSqs {
			continue
		}

		before := entriesOf(t)
		q.convertDeadline(t)
		if err := q.store(t, before); err != nil {
			return err
		}
	}

	q.ConvertFrom = nil
	return nil
}

// expiryOf returns the deadline of a task or the end of its SQS retention period. It returns 0 if the task has neither.
func (q *queue) expiryOf(t *state.Task) int64 {
	if t.RetainedFrom != 0 {
		return t.RetainedFrom + q.messageRetention()
	}
	return t.ExpiresAt
}

// expiresBy reports whether a task expires at or before the given time.
func (q *queue) expiresBy(t *state.Task, at int64) bool {
	expiry := q.expiryOf(t)
	return expiry != 0 && expiry <= at
}

// sweepQueue does a queue's background work: it fires timers that no worker has triggered, enforces retention, and continues jobs
// and move tasks.
func sweepQueue(tx *fsm.Tx, name string) error {
	q, err := openQueue(tx, name)
	if err != nil || q.SweepAt == 0 || q.SweepAt > q.now { // this expiry index entry is stale: the sweep was rescheduled
		return err
	}

	steps := maxSteps
	if tx.Op() >= fullSweeps {
		steps = shortSteps
		q.effort = maxEffort - maxEffort*shortSteps/maxSteps
	}

	q.endPause()
	if err := q.recheckKeys(steps); err != nil {
		return err
	}
	if err := q.convertDeadlines(steps); err != nil {
		return err
	}

	if err := q.fire(timerSets[:], steps); err != nil {
		return err
	}
	if err := q.fire(retentionSets[:], steps); err != nil {
		return err
	}
	if err := q.continueJob(steps); err != nil {
		return err
	}
	if err := q.continueMoveTask(steps); err != nil {
		return err
	}
	if q.finishDeleting() {
		return nil
	}

	q.SweepAt = 0
	return q.planSweep()
}

// nextSweep returns the earliest time at which sweepQueue has work to do, or 0 if no work is pending.
func (q *queue) nextSweep() (int64, error) {
	if len(q.Jobs) > 0 || q.RecheckFrom != nil || q.ConvertFrom != nil {
		return q.now, nil
	}

	due, err := q.nextDue()
	if err != nil {
		return 0, err
	}

	first, err := q.firstTimer(retentionSets[:]...)
	return earlier(earlier(due, first.at), q.nextMoveStep()), err
}

// planSweep schedules the next sweep and saves the queue.
func (q *queue) planSweep() error {
	at, err := q.nextSweep()
	q.sweepBy(at)
	q.save()
	return err
}
