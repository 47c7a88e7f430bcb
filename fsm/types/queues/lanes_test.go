package queues

import (
	"strconv"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestFollowUpAndWorkflowTasksBeyondMaxLanesAreDeadLettered(t *testing.T) {
	q := newTestQueue(t)
	var limits []*state.Configure_TypeLimit
	for i := range MaxSubqueues - 1 {
		limits = append(limits, &state.Configure_TypeLimit{Type: strconv.Itoa(i), MaxRunning: 1})
	}
	q.configure(nil, limits...)
	first := q.add(&state.NewTask{})
	followUps := []*state.NewTask{{Type: "a", Group: "g", UniqueKey: "k"}, {Type: "b"}}
	mustApply[state.Outcome](q, OpComplete, &state.Complete{Token: q.lease(first), FollowUps: followUps})
	member := &state.NewTask{Queue: "q", Type: "c", Origin: &state.Origin{WorkflowId: "w"}, Dependencies: &state.Dependencies{Held: true}}
	mustApply[state.Cursor](q, outbox.OpDeliver, &state.Delivery{
		After:    &state.Cursor{Target: uint32(routing.Slot("q"))},
		Messages: []*state.Message{{Kind: &state.Message_Create{Create: &state.CreateMember{Task: member}}}},
	})
	q.equal("types", len(q.info().Queue.Types), MaxSubqueues)
	dead := mustApply[state.TaskList](q, OpListTasks, &state.ListTasks{Queue: "q", Filter: &state.Filter{State: state.State_DEAD}}).Tasks
	q.equal("dead tasks", len(dead), 3)

	a := dead[0].Task.Id
	b := dead[1].Task.Id
	q.applyToTask(OpDeleteTask, b)
	wantError(q, "combinations", OpRetry, &state.TaskRef{Id: a})
	q.applyToTask(OpDeleteTask, first)
	q.applyToTask(OpRetry, a)
	q.complete(q.leaseWith(leaseOf(&state.Selector{Types: []string{"a"}}), a))
}
