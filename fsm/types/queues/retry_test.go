package queues

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// startJob starts a bulk job that applies action to the tasks in the given state.
func (q testQueue) startJob(action state.Job_Action, taskState state.State) *state.Job {
	return mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: enqueueOf().Queue, Action: action, Filter: &state.Filter{State: taskState}})
}

// childOf returns a task whose parent is already recorded in a final state, so the task needs no outbox notification.
func childOf(parent uint64, parentState state.State) *state.NewTask {
	return &state.NewTask{Dependencies: &state.Dependencies{Parents: []*state.Parent{{Id: parent, Name: "parent", State: parentState}}}}
}

func TestRetryJobStartsDelayedTasksOnlyWithScheduledFilter(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{DelayMs: day})
	q.equal("rejected", q.startJob(state.Job_RETRY, state.State_NONE).Refused, uint32(1))
	q.applyToTask(OpCancel, id)
	q.equal("revived", q.startJob(state.Job_RETRY, state.State_CANCELLED).Changed, uint32(1))
	q.lease()
	q.startJob(state.Job_RETRY, state.State_SCHEDULED)
	q.lease(id)
}

func TestOneJobRevivesWholeCancelledChain(t *testing.T) {
	q := newTestQueue(t)
	last := q.add(&state.NewTask{})
	q.applyToTask(OpCancel, last)

	for range 2 {
		last = q.add(childOf(last, state.State_CANCELLED))
		q.applyToTask(OpCancel, last)
	}

	q.equal("revived", q.startJob(state.Job_RETRY, state.State_CANCELLED).Changed, uint32(3))
}

func TestTaskFailedByParentCanBeCancelled(t *testing.T) {
	q := newTestQueue(t)
	parent := q.add(&state.NewTask{})
	q.fail(&state.Fail{Token: q.lease(parent), Permanent: true})
	child := q.add(childOf(parent, state.State_DEAD))
	q.equal("before", q.get(child).Task.State, state.State_FAILED)
	q.equal("after", q.applyToTask(OpCancel, child), state.State_CANCELLED)
}

func TestKickAndForcedRetryKeepTaskExpiry(t *testing.T) {
	q := newTestQueue(t)
	dead := q.add(&state.NewTask{ExpiresInMs: 10})
	running := q.add(&state.NewTask{ExpiresInMs: 10})
	token := q.lease(dead, running)
	q.fail(&state.Fail{Token: token, Permanent: true})
	q.Now += 20
	q.equal("kicked", mustApply[state.BeanstalkKicked](q, OpBeanstalkKick, &state.BeanstalkKick{Tube: enqueueOf().Queue, Bound: 9}).Kicked, uint32(0))
	mustApply[state.Outcome](q, OpRetry, &state.TaskRef{Id: running, Force: true})
	q.lease()
}

// A node downgraded to feature level 4 matches on the text of the errors stored by this build, so the text must not change.
func TestErrorMessagesAreStableAtMinLevel(t *testing.T) {
	q := newTestQueue(t)
	q.Level = fsm.MinLevel
	running := q.add(&state.NewTask{})
	token := q.lease(running)

	expect := func(op uint8, want string) {
		t.Helper()
		if _, err := messagetest.Do[state.Outcome](q.Shard, op, &state.TaskRef{Id: running}); fmt.Sprint(err) != fmt.Sprintf(want, running) {
			t.Errorf("got %v, want %s", err, want)
		}
	}

	expect(OpRetry, "cannot retry task %d: a worker is still running it")
	expect(OpDeleteTask, "cannot delete task %d: a worker is still running it; cancel it and wait for its lease to end")
	q.fail(&state.Fail{Token: token, Permanent: true})
	expect(OpCancel, "cannot cancel task %d: it is already dead")
}
