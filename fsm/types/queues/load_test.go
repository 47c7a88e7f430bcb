package queues

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestAMovedQueueHasTheSameRows(t *testing.T) {
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		moved := newRandomUser(t, 1)
		still := newRandomUser(t, 1)
		return func(c messagetest.Cluster) {
			moved.Shard = c.At(routing.Slot("q"))
			for _, u := range []*randomUser{moved, still} {
				accepted[state.Empty](u.testQueue, OpPause, &state.Pause{Queue: "q"})
				for range 60 {
					u.step()
				}
			}

			moved.equal("rows", moved.Dump(), still.Dump())
		}
	})
}

func TestLoadedQueuesArePaused(t *testing.T) {
	for before, restored := range map[*state.Pause]bool{
		{Queue: "q"}: true, {Queue: "q", Paused: true, LengthMs: 10}: true, {Queue: "q", Paused: true}: false,
	} {
		q := newTestQueue(t)
		q.add(&state.NewTask{})
		accepted[state.Empty](q, OpPause, before)
		q.Shard = messagetest.Cluster{q.Shard}.Restore(2).Restore(1)[0]
		q.pass(1000)

		expect := func(restored bool, leased int) {
			t.Helper()
			q.equal("restored", accepted[state.QueueInfo](q, OpGetQueue, &state.QueueRef{Queue: "q"}).Queue.Restored, restored)
			q.equal("leased", len(accepted[state.Leased](q, OpLease, leaseOf(&state.Selector{})).Grants), leased)
		}

		expect(restored, 0)
		accepted[state.Empty](q, OpPause, &state.Pause{Queue: "q"})
		expect(false, 1)
	}
}
