package queues_test

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// enqueueInGroup enqueues a task as a node does, after asking for the states of its parents.
func (r *relay) enqueueInGroup(queue string, parents ...uint64) uint64 {
	d := &state.Dependencies{}
	for i, e := range relayed[state.TaskStates](r, queues.OpGetStates, &state.TaskIDs{Ids: parents}).Entries {
		d.Parents = append(d.Parents, &state.Parent{Id: parents[i], Revivals: e.Revivals})
	}
	return relayed[state.Enqueued](r, queues.OpEnqueue, &state.Enqueue{Queue: queue, Tasks: []*state.NewTask{{Group: "g", Dependencies: d}}}).Id
}

func (r *relay) cancelAndRetry(id uint64) {
	relayed[state.Outcome](r, queues.OpCancel, &state.TaskRef{Id: id})
	relayed[state.Outcome](r, queues.OpRetry, &state.TaskRef{Id: id})
}

// completeNext delivers all messages, and completes the next task of a queue, which must be want.
func (r *relay) completeNext(queue string, want uint64) {
	r.t.Helper()
	for keys := r.pending(); len(keys) > 0; keys = r.pending() {
		r.deliver(outbox.ChannelOf(string(keys[0])), 100)
	}

	grants := relayed[state.Leased](r, queues.OpLease, &state.LeaseTasks{Selector: &state.Selector{Queue: queue}, Max: 1}).Grants
	if len(grants) != 1 || grants[0].Id != want {
		r.t.Fatalf("got %v, want task %d", grants, want)
	}

	relayed[state.Outcome](r, queues.OpComplete, &state.Complete{Token: &state.Token{Id: want, Fence: grants[0].Fence}})
}

func TestARetryThatOvertakesASubscriptionDoesNotBlockAGroup(t *testing.T) {
	r := newRelay(t)
	parent := r.enqueueInGroup("a")
	child := r.enqueueInGroup("b", parent)
	grandchild := r.enqueueInGroup("a", child)
	r.cancelAndRetry(parent)
	r.completeNext("a", parent)
	r.completeNext("b", child)
	r.completeNext("a", grandchild)
}

func TestAnEarlierRetryOfAParentDoesNotReorderTheGroupOfItsChild(t *testing.T) {
	r := newRelay(t)
	parent := r.enqueueInGroup("a")
	r.cancelAndRetry(parent)

	child := r.enqueueInGroup("b", parent)
	later := r.enqueueInGroup("b")
	r.completeNext("a", parent)
	r.completeNext("b", child)
	r.completeNext("b", later)
}
