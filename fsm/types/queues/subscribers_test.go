package queues_test

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// enqueueInGroup enqueues a task in group "g". Like the RPC layer, it first queries how often each parent has been retried
// after finishing (Revivals).
func (shard *workflowShard) enqueueInGroup(queue string, parents ...uint64) uint64 {
	d := &state.Dependencies{}
	for i, e := range mustExec[state.TaskStates](shard, queues.OpGetStates, &state.TaskIDs{Ids: parents}).Entries {
		d.Parents = append(d.Parents, &state.Parent{Id: parents[i], Revivals: e.Revivals})
	}
	return mustExec[state.Enqueued](shard, queues.OpEnqueue, &state.Enqueue{Queue: queue, Tasks: []*state.NewTask{{Group: "g", Dependencies: d}}}).Id
}

func (shard *workflowShard) cancelAndRetry(id uint64) {
	mustExec[state.Outcome](shard, queues.OpCancel, &state.TaskRef{Id: id})
	mustExec[state.Outcome](shard, queues.OpRetry, &state.TaskRef{Id: id})
}

// completeNext delivers all outbox messages, then leases and completes the next task in queue, whose ID must be want.
func (shard *workflowShard) completeNext(queue string, want uint64) {
	shard.t.Helper()
	for keys := shard.pendingChannels(); len(keys) > 0; keys = shard.pendingChannels() {
		shard.deliver(outbox.ChannelOf(string(keys[0])), 100)
	}

	grants := mustExec[state.Leased](shard, queues.OpLease, &state.LeaseTasks{Selector: &state.Selector{Queue: queue}, Max: 1}).Grants
	if len(grants) != 1 || grants[0].Id != want {
		shard.t.Fatalf("got %v, want task %d", grants, want)
	}

	mustExec[state.Outcome](shard, queues.OpComplete, &state.Complete{Token: &state.Token{Id: want, Fence: grants[0].Fence}})
}

func TestParentRetryBeforeSubscriptionDoesNotBlockGroup(t *testing.T) {
	shard := newWorkflowShard(t)
	parent := shard.enqueueInGroup("a")
	child := shard.enqueueInGroup("b", parent)
	grandchild := shard.enqueueInGroup("a", child)
	shard.cancelAndRetry(parent)
	shard.completeNext("a", parent)
	shard.completeNext("b", child)
	shard.completeNext("a", grandchild)
}

func TestEarlierParentRetryDoesNotReorderChildGroup(t *testing.T) {
	shard := newWorkflowShard(t)
	parent := shard.enqueueInGroup("a")
	shard.cancelAndRetry(parent)

	child := shard.enqueueInGroup("b", parent)
	later := shard.enqueueInGroup("b")
	shard.completeNext("a", parent)
	shard.completeNext("b", child)
	shard.completeNext("b", later)
}
