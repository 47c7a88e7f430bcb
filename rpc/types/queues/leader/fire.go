package leader

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/cron"
)

const (
	// graceMs is how late an occurrence may be without counting as missed, in milliseconds.
	graceMs = 60_000
	// One command examines at most maxSteps occurrences, and enqueues at most maxTasksPerFire tasks with a total size of maxBytes.
	maxSteps, maxTasksPerFire, maxBytes = 100_000, 100, 1 << 20
)

// fire enqueues the due tasks of a schedule, or returns how long to wait for them.
func (t *term) fire(ctx context.Context, key string) (time.Duration, error) {
	ref := schedules.RefOf(key)
	s := &state.Schedule{}
	err := t.Do(ctx, uint16(ref.Slot), schedules.OpGet, ref, s)
	if serve.CodeOf(err) == fsm.NotFound {
		return leaderjob.NoRequeue, nil
	}
	if err != nil || s.Next == 0 {
		return leaderjob.NoRequeue, err
	}

	now := int64(t.replica.Now())
	if now < s.Next {
		return sleepFor(s.Next - now), nil
	}
	if t.QuotaReached(ctx, s.Task.GetQueue()) { // delayed occurrences are later treated like those missed in an outage
		return time.Second, nil
	}

	times, err := cron.Parse(s.Cron, s.Zone)
	if err != nil {
		t.Log.Error("cannot compute the times of a schedule; update this node's time zone database", "shard", t.shard, "slot", ref.Slot)
		return time.Minute, nil //nolint:nilerr // a quick retry does not help
	}

	move := &state.MoveSchedule{Schedule: ref, Cron: s.Cron, Zone: s.Zone, From: s.Next}
	if s.Rewound {
		move.Next = times.Next(time.UnixMilli(s.Next)).UnixMilli()
	} else {
		planDue(move, times, s, now)
	}

	if !serve.AllHaveLevel(t.Node, fsm.RulesLevel) {
		move.Missed = 0
		move.LastMissed = 0
	}
	return leaderjob.NoRequeue, t.Do(ctx, uint16(ref.Slot), schedules.OpFire, move, &state.ScheduleRef{}) // the command's event triggers the next run
}

// sleepFor returns how long to sleep for an occurrence that is due in ms milliseconds. Timers do not follow clock corrections, so a
// long sleep is cut short by a minute and the caller checks the time again.
func sleepFor(ms int64) time.Duration {
	d := time.Duration(min(ms, 24*time.Hour.Milliseconds())) * time.Millisecond
	if d > 2*time.Minute {
		d -= time.Minute
	}
	return d
}

// planDue fills in move with the due occurrences that the next command enqueues, those that it skips, and the occurrence at which
// to continue.
func planDue(move *state.MoveSchedule, c *cron.Schedule, s *state.Schedule, now int64) {
	limit := min(maxTasksPerFire, maxBytes/s.SizeVT())
	var times []int64
	next := s.Next
	for steps := 0; next <= now; steps++ {
		if steps == maxSteps { // enqueue nothing yet: later occurrences may turn the ones found so far into missed ones
			limit = 0
			break
		}

		times, next = append(times, next), c.Next(time.UnixMilli(next)).UnixMilli()
		if len(times) > int(s.CatchUp) && now-times[0] >= graceMs {
			move.Missed++
			move.LastMissed = times[0]
			times = times[1:]
		}
	}

	if len(times) > limit {
		times, next = times[:limit], times[limit]
	}

	move.Times = times
	move.Next = next
}
