package queues

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func (q testQueue) job(action state.Job_Action, of state.State) *state.Job {
	return accepted[state.Job](q, OpStartJob, &state.StartJob{Queue: enqueueOf().Queue, Action: action, Filter: &state.Filter{State: of}})
}

// childOf returns a task that knows how its parent has ended, and gets no further notices.
func childOf(parent uint64, end state.State) *state.NewTask {
	return &state.NewTask{Dependencies: &state.Dependencies{Parents: []*state.Parent{{Id: parent, Name: "parent", State: end}}}}
}

func TestAJobStartsNoTaskEarlyUnlessItSelectsScheduledOnes(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{DelayMs: day})
	q.equal("rejected", q.job(state.Job_RETRY, state.State_NONE).Refused, uint32(1))
	q.act(OpCancel, id)
	q.equal("revived", q.job(state.Job_RETRY, state.State_CANCELLED).Changed, uint32(1))
	q.lease()
	q.job(state.Job_RETRY, state.State_SCHEDULED)
	q.lease(id)
}

func TestOneJobRevivesAWholeCancelledChain(t *testing.T) {
	q := newTestQueue(t)
	last := q.add(&state.NewTask{})
	q.act(OpCancel, last)

	for range 2 {
		last = q.add(childOf(last, state.State_CANCELLED))
		q.act(OpCancel, last)
	}

	q.equal("revived", q.job(state.Job_RETRY, state.State_CANCELLED).Changed, uint32(3))
}

func TestATaskThatFailedThroughItsParentCanBeCancelled(t *testing.T) {
	q := newTestQueue(t)
	parent := q.add(&state.NewTask{})
	q.fail(&state.Fail{Token: q.lease(parent), Permanent: true})
	child := q.add(childOf(parent, state.State_DEAD))
	q.equal("before", q.get(child).Task.State, state.State_FAILED)
	q.equal("after", q.act(OpCancel, child), state.State_CANCELLED)
}

func TestNeitherAKickNorAForcedRetryLiftsADeadline(t *testing.T) {
	q := newTestQueue(t)
	dead := q.add(&state.NewTask{ExpiresInMs: 10})
	running := q.add(&state.NewTask{ExpiresInMs: 10})
	token := q.lease(dead, running)
	q.fail(&state.Fail{Token: token, Permanent: true})
	q.Now += 20
	q.equal("kicked", accepted[state.BeanstalkKicked](q, OpBeanstalkKick, &state.BeanstalkKick{Tube: enqueueOf().Queue, Bound: 9}).Kicked, uint32(0))
	accepted[state.Outcome](q, OpRetry, &state.TaskRef{Id: running, Force: true})
	q.lease()
}

// A node that goes back to feature level 4 compares the words of the errors that this build has stored.
func TestRejectionsKeepTheirWordsAtTheLowestLevel(t *testing.T) {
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
