package queues

import (
	"testing"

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
	q.equal("refused", q.job(state.Job_RETRY, state.State_NONE).Refused, uint32(1))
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
	dead, running := q.add(&state.NewTask{ExpiresInMs: 10}), q.add(&state.NewTask{ExpiresInMs: 10})
	token := q.lease(dead, running)
	q.fail(&state.Fail{Token: token, Permanent: true})
	q.Now += 20
	q.equal("kicked", accepted[state.BeanstalkKicked](q, OpBeanstalkKick, &state.BeanstalkKick{Tube: enqueueOf().Queue, Bound: 9}).Kicked, uint32(0))
	accepted[state.Outcome](q, OpRetry, &state.TaskRef{Id: running, Force: true})
	q.lease()
}
