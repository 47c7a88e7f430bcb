package queues

import (
	"fmt"
	"strings"
	"testing"

	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// addFor enqueues a task for each letter, with that letter as its fairness key. A dash is a task without a key.
func (q testQueue) addFor(keys, typ string) {
	q.t.Helper()
	for _, key := range strings.Split(keys, "") {
		q.add(&state.NewTask{FairnessKey: strings.Trim(key, "-"), Type: typ, Priority: 5})
	}
}

// leaseKeys leases up to n tasks, one command for each, and returns their keys as addFor takes them.
func (q testQueue) leaseKeys(n int, types ...string) (keys string, tokens []*state.Token) {
	q.t.Helper()
	for range n {
		c := leaseOf(&state.Selector{Types: types})
		c.Max = 1
		for _, g := range accepted[state.Leased](q, OpLease, c).Grants {
			keys += (q.get(g.Id).Task.FairnessKey + "-")[:1]
			tokens = append(tokens, &state.Token{Id: g.Id, Fence: g.Fence, Secret: c.Secret})
		}
	}
	return keys, tokens
}

func (q testQueue) wantKeys(want string, types ...string) []*state.Token {
	q.t.Helper()
	got, tokens := q.leaseKeys(len(want), types...)
	q.equal("keys of the leased tasks", got, want)
	return tokens
}

func TestKeysTakeTurnsAndTasksWithoutAKeyShareOne(t *testing.T) {
	q := newTestQueue(t)
	q.addFor("aaaa---bb", "")
	q.wantKeys("a-b")
	q.addFor("c", "")
	q.wantKeys("a-bca-a")
}

func TestAnUrgentTaskDoesNotWaitForItsTurn(t *testing.T) {
	q := newTestQueue(t)
	q.addFor("abab", "")
	q.add(&state.NewTask{FairnessKey: "c", Priority: 1})
	q.add(&state.NewTask{FairnessKey: "c", Priority: 1})
	q.wantKeys("ccabab")
}

func TestAKeyGetsNoMoreTurnsByUsingMoreTypes(t *testing.T) {
	q := newTestQueue(t)
	for _, typ := range []string{"x", "y", "z"} {
		q.addFor("aa", typ)
	}
	q.addFor("bbb", "x")
	q.wantKeys("abababaaa")
}

func TestWorkersForOneTypeDoNotUseUpTheTurnsForAnother(t *testing.T) {
	q := newTestQueue(t)
	q.addFor("aaaa", "fast")
	q.addFor("bbbbaa", "slow")

	for _, want := range []string{"b", "a", "b", "a"} {
		q.wantKeys("a", "fast")
		q.wantKeys(want, "slow")
	}
}

func TestAKeyAtItsLimitWaitsWhileOthersGoOn(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})
	q.addFor("aab--", "")

	tokens := q.wantKeys("ab--")
	q.lease()
	q.equal("backlog", q.info().GetBacklog(), 4)
	q.Events = nil
	q.complete(tokens[0])
	q.equal("workers are woken", len(q.Events) > 0, true)
	q.wantKeys("a")
}

func TestAChangedLimitAppliesToKeysThatHaveRunningTasks(t *testing.T) {
	q := newTestQueue(t)
	q.addFor("aaaa", "")
	q.wantKeys("a")
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})
	q.lease()
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(3))})
	q.wantKeys("aa")
	q.lease()
}

func TestAChangedLimitReachesMoreKeysThanOneCommandExamines(t *testing.T) {
	const keys = maxSteps + 5
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})

	tasks := make([]*state.NewTask, 2*keys)
	for i := range tasks {
		tasks[i] = &state.NewTask{FairnessKey: fmt.Sprint(i % keys)}
	}

	accepted[state.EnqueueResults](q, OpEnqueueBatch, enqueueOf(tasks...))
	for range 2 {
		accepted[state.Leased](q, OpLease, leaseOf(&state.Selector{}))
	}

	available := func() uint32 { return accepted[state.Available](q, OpAvailable, &state.Selector{Queue: "q"}).Count }
	q.equal("available at the limit", available(), 0)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(2))})
	q.pass(1)
	q.equal("available after a sweep", available(), keys)
}

func TestAKeyInManyLanesCannotMakeOneLeaseLong(t *testing.T) {
	q := newTestQueue(t)
	tasks := make([]*state.NewTask, 300)
	for i := range tasks {
		tasks[i] = &state.NewTask{FairnessKey: "a", Type: fmt.Sprint(i)}
	}

	accepted[state.EnqueueResults](q, OpEnqueueBatch, enqueueOf(tasks...))
	if got := len(accepted[state.Leased](q, OpLease, leaseOf(&state.Selector{})).Grants); got == 0 || got > 30 {
		t.Errorf("got %d tasks in one lease, want 1 to 30", got)
	}
}

func TestUrgentTasksDoNotUseUpTheTurnsOfLessUrgentOnes(t *testing.T) {
	for _, key := range []string{"a", "-"} {
		q := newTestQueue(t)
		q.addFor("bbbb"+key, "")
		for _, want := range []string{key + "b", key + key} {
			q.add(&state.NewTask{FairnessKey: strings.Trim(key, "-"), Priority: 1})
			q.wantKeys(want)
		}
	}
}

func TestBeanstalkSeesTasksWithAKeyAndObeysItsLimit(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})
	plain := q.add(&state.NewTask{Priority: 5000})
	first := q.add(&state.NewTask{FairnessKey: "a", Priority: 1})
	second := q.add(&state.NewTask{FairnessKey: "a", Priority: 1})
	peek := func() uint64 {
		return accepted[state.BeanstalkView](q, OpBeanstalkPeek, &state.BeanstalkPeek{Tube: "q", State: state.BeanstalkJob_READY}).Job.GetId()
	}

	q.equal("the first job", peek(), first)
	accepted[state.BeanstalkResult](q, OpBeanstalkReserveJob, &state.BeanstalkChange{Id: first})
	rejectedWith(q, "does not apply", OpBeanstalkReserveJob, &state.BeanstalkChange{Id: second})
	q.equal("the first job while the key is held", peek(), plain)
}

func TestATaskThatWasReplacedWhileRunningGetsNoFurtherAttempt(t *testing.T) {
	for name, end := range map[string]func(testQueue, *state.Token){
		"fail":    func(q testQueue, k *state.Token) { q.fail(&state.Fail{Token: k}) },
		"die":     func(q testQueue, k *state.Token) { q.fail(&state.Fail{Token: k, Permanent: true}) },
		"release": func(q testQueue, k *state.Token) { accepted[state.Outcome](q, OpRelease, &state.Release{Token: k}) },
		"expire":  func(q testQueue, _ *state.Token) { q.pass(1000) },
	} {
		q := newTestQueue(t)
		old := q.add(&state.NewTask{UniqueKey: "k"})
		token := q.lease(old)
		next := q.add(&state.NewTask{UniqueKey: "k", Replace: true})
		end(q, token)

		task := q.get(old).Task
		q.equal("after "+name, fmt.Sprint(task.State, ": ", task.Error), fmt.Sprint("CANCELLED: replaced by task ", next))
		rejectedWith(q, "has replaced it", OpRetry, &state.TaskRef{Id: old})
		q.lease(next)
	}
}

func TestAJobLeavesATaskAloneThatWasReplacedAfterItBegan(t *testing.T) {
	q := newTestQueue(t)
	q.addMany(maxSteps, &state.NewTask{})
	id := q.add(&state.NewTask{UniqueKey: "k"})
	accepted[state.Job](q, OpDropQueue, &state.StartJob{Queue: "q"})
	q.add(&state.NewTask{UniqueKey: "k", Replace: true})
	q.lease() // the queue is being deleted
	q.pass(1)
	q.lease(id)
}

func TestARetryKeepsTheTimeToWhichATaskWasMoved(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{})
	q.fail(&state.Fail{Token: q.lease(id)})
	accepted[state.Outcome](q, OpUpdateTask, &state.UpdateTask{Task: &state.TaskRef{Id: id}, DelayMs: new(int64(day))})

	job := accepted[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_RETRY})
	q.equal("tasks that a job rejects", job.Refused, 1)
	q.act(OpCancel, id)
	q.equal("state after a retry", q.act(OpRetry, id), state.State_SCHEDULED)
}
