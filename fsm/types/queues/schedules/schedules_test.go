package schedules

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// minute is one minute in milliseconds, the unit of shard time.
const minute = 60_000

// fakeLeader simulates the leader job for one schedule that fires every minute and does not catch up on missed runs.
type fakeLeader struct {
	*messagetest.Shard
	t     *testing.T
	ref   *pb.ScheduleRef
	fired []int64
}

func newFakeLeader(t *testing.T) *fakeLeader {
	typ := fsm.Type{ID: 4, Name: "schedules", Ops: append(Ops(), outbox.Ops(outbox.Receiver{})...), Rewind: Rewind}
	l := &fakeLeader{Shard: messagetest.New(t, typ), t: t, ref: &pb.ScheduleRef{Name: "s"}}

	l.Now -= l.Now % minute
	if _, err := messagetest.Do[pb.Schedule](l.Shard, OpPut, &pb.Schedule{Name: "s", Task: &pb.NewTask{}, Next: int64(l.Now) + minute}); err != nil {
		t.Fatal(err)
	}
	return l
}

// advance moves shard time forward in one jump, fires the schedule if it is due, and returns the number of tasks enqueued.
func (l *fakeLeader) advance(minutes int) int {
	l.Now += fsm.Time(minutes * minute)
	s, err := messagetest.Do[pb.Schedule](l.Shard, OpGet, l.ref)
	if now := int64(l.Now); err == nil && s.Next <= now {
		move := &pb.MoveSchedule{Schedule: l.ref, From: s.Next, Times: []int64{now}, Next: now + minute}
		if s.Rewound {
			move.Times = nil
		}
		_, err = messagetest.Do[pb.ScheduleRef](l.Shard, OpFire, move)
	}

	d, readErr := messagetest.Do[pb.Delivery](l.Shard, outbox.OpRead, &pb.Cursor{})
	if err != nil || readErr != nil {
		l.t.Fatal(err, readErr)
	}

	fresh := d.Messages[len(l.fired):]
	for _, m := range fresh {
		l.fired = append(l.fired, m.GetEnqueue().Origin.OccurrenceAt)
	}
	return len(fresh)
}

func TestScheduleSkipsOnlyFiredOccurrencesAfterClockRewind(t *testing.T) {
	l := newFakeLeader(t)
	l.advance(1)
	l.advance(5) // shard time jumps ahead
	l.advance(1)
	l.Rewind(5 * minute)
	l.advance(0)

	for i, want := range []int{1, 1, 1, 0, 0, 1} {
		if got := l.advance(1); got != want {
			t.Errorf("minute %d after the rewind: %d tasks, want %d", i+1, got, want)
		}
	}
}

func TestScheduleCreatedDuringClockJumpFiresAfterRewind(t *testing.T) {
	l := newFakeLeader(t)
	l.advance(1)
	l.Rewind(60 * minute)

	l.advance(0)
	if got := l.advance(1); got != 1 {
		t.Errorf("got %d tasks, want 1", got)
	}
}

func TestScheduleNeverFiresOccurrenceTwiceUnderClockJumps(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		l := newFakeLeader(t)
		for _, minutes := range rapid.SliceOfN(rapid.SampledFrom([]int{0, 1, 1, 1, 1, 2, 7, -1, -3, -8}), 0, 60).Draw(r, "steps") {
			if minutes < 0 {
				l.Rewind(fsm.Time(-minutes * minute))
			} else {
				l.advance(minutes)
			}
		}

		if distinct := slices.Compact(slices.Sorted(slices.Values(l.fired))); len(distinct) != len(l.fired) {
			r.Fatalf("the schedule fired for %v", l.fired)
		}
	})
}
