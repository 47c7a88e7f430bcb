package queues

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestQueueRowsAreUnchangedBySplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		moved := newFuzzClient(t, 1)
		control := newFuzzClient(t, 1)
		return func(c messagetest.Cluster) {
			moved.Shard = c.ShardAt(routing.Slot("q"))
			for _, u := range []*fuzzClient{moved, control} {
				mustApply[state.Empty](u.testQueue, OpPause, &state.Pause{Queue: "q"})
				for range 60 {
					u.step()
				}
			}

			moved.equal("rows", moved.Dump(), control.Dump())
		}
	})
}

func TestRestoredQueuesArePaused(t *testing.T) {
	for before, restored := range map[*state.Pause]bool{
		{Queue: "q"}: true, {Queue: "q", Paused: true, LengthMs: 10}: true, {Queue: "q", Paused: true}: false,
	} {
		q := newTestQueue(t)
		q.add(&state.NewTask{})
		mustApply[state.Empty](q, OpPause, before)
		q.Shard = messagetest.Cluster{q.Shard}.Restore(2).Restore(1)[0]
		q.advance(1000)

		expect := func(restored bool, leased int) {
			t.Helper()
			q.equal("restored", mustApply[state.QueueInfo](q, OpGetQueue, &state.QueueRef{Queue: "q"}).Queue.Restored, restored)
			q.equal("leased", len(mustApply[state.Leased](q, OpLease, leaseOf(&state.Selector{})).Grants), leased)
		}

		expect(restored, 0)
		mustApply[state.Empty](q, OpPause, &state.Pause{Queue: "q"})
		expect(false, 1)
	}
}
