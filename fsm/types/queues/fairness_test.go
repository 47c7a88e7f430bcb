package queues

import (
	"fmt"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// addWithKeys enqueues one task per letter of keys, using the letter as the fairness key. A dash means no key.
func (q testQueue) addWithKeys(keys, typ string) {
	q.t.Helper()
	for _, key := range strings.Split(keys, "") {
		q.add(&state.NewTask{FairnessKey: strings.Trim(key, "-"), Type: typ, Priority: 5})
	}
}

// leaseKeys leases up to n tasks, one per command, and returns their fairness keys in the notation of addWithKeys.
func (q testQueue) leaseKeys(n int, types ...string) (keys string, tokens []*state.Token) {
	q.t.Helper()
	for range n {
		req := leaseOf(&state.Selector{Types: types})
		req.Max = 1
		for _, g := range mustApply[state.Leased](q, OpLease, req).Grants {
			keys += (q.get(g.Id).Task.FairnessKey + "-")[:1]
			tokens = append(tokens, &state.Token{Id: g.Id, Fence: g.Fence, Secret: req.Secret})
		}
	}
	return keys, tokens
}

// wantKeys leases len(want) tasks, checks the order of their fairness keys and returns their lease tokens.
func (q testQueue) wantKeys(want string, types ...string) []*state.Token {
	q.t.Helper()
	got, tokens := q.leaseKeys(len(want), types...)
	q.equal("keys of the leased tasks", got, want)
	return tokens
}

func TestFairnessKeysAreLeasedRoundRobinIncludingEmptyKey(t *testing.T) {
	q := newTestQueue(t)
	q.addWithKeys("aaaa---bb", "")
	q.wantKeys("a-b")
	q.addWithKeys("c", "")
	q.wantKeys("a-bca-a")
}

func TestPriorityOverridesFairnessRotation(t *testing.T) {
	q := newTestQueue(t)
	q.addWithKeys("abab", "")
	q.add(&state.NewTask{FairnessKey: "c", Priority: 1})
	q.add(&state.NewTask{FairnessKey: "c", Priority: 1})
	q.wantKeys("ccabab")
}

func TestFairnessKeyGetsNoExtraTurnsFromMoreTaskTypes(t *testing.T) {
	q := newTestQueue(t)
	for _, typ := range []string{"x", "y", "z"} {
		q.addWithKeys("aa", typ)
	}
	q.addWithKeys("bbb", "x")
	q.wantKeys("abababaaa")
}

func TestFairnessRotationIsIndependentPerTaskType(t *testing.T) {
	q := newTestQueue(t)
	q.addWithKeys("aaaa", "fast")
	q.addWithKeys("bbbbaa", "slow")

	for _, want := range []string{"b", "a", "b", "a"} {
		q.wantKeys("a", "fast")
		q.wantKeys(want, "slow")
	}
}

func TestFairnessKeyAtRunningLimitDoesNotBlockOtherKeys(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})
	q.addWithKeys("aab--", "")

	tokens := q.wantKeys("ab--")
	q.lease()
	q.equal("backlog", q.info().GetBacklog(), 4)
	q.Events = nil
	q.complete(tokens[0])
	q.equal("workers are woken", len(q.Events) > 0, true)
	q.wantKeys("a")
}

func TestChangedLimitAppliesToKeysThatHaveRunningTasks(t *testing.T) {
	q := newTestQueue(t)
	q.addWithKeys("aaaa", "")
	q.wantKeys("a")
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})
	q.lease()
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(3))})
	q.wantKeys("aa")
	q.lease()
}

func TestPerKeyLimitChangeReachesKeysBeyondMaxSteps(t *testing.T) {
	const keys = maxSteps + 5
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})

	tasks := make([]*state.NewTask, 2*keys)
	for i := range tasks {
		tasks[i] = &state.NewTask{FairnessKey: fmt.Sprint(i % keys)}
	}

	mustApply[state.EnqueueResults](q, OpEnqueueBatch, enqueueOf(tasks...))
	for range 2 {
		mustApply[state.Leased](q, OpLease, leaseOf(&state.Selector{}))
	}

	available := func() uint32 { return mustApply[state.Available](q, OpAvailable, &state.Selector{Queue: "q"}).Count }
	q.equal("available at the limit", available(), 0)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(2))})
	q.advance(1)
	q.equal("available after a sweep", available(), keys)
}

func TestLeaseWorkIsBoundedWhenFairnessKeySpansManyTypes(t *testing.T) {
	q := newTestQueue(t)
	tasks := make([]*state.NewTask, 300)
	for i := range tasks {
		tasks[i] = &state.NewTask{FairnessKey: "a", Type: fmt.Sprint(i)}
	}

	mustApply[state.EnqueueResults](q, OpEnqueueBatch, enqueueOf(tasks...))
	if got := len(mustApply[state.Leased](q, OpLease, leaseOf(&state.Selector{})).Grants); got == 0 || got > 30 {
		t.Errorf("got %d tasks in one lease, want 1 to 30", got)
	}
}

func TestFairnessRotationIsIndependentPerPriority(t *testing.T) {
	for _, key := range []string{"a", "-"} {
		q := newTestQueue(t)
		q.addWithKeys("bbbb"+key, "")
		for _, want := range []string{key + "b", key + key} {
			q.add(&state.NewTask{FairnessKey: strings.Trim(key, "-"), Priority: 1})
			q.wantKeys(want)
		}
	}
}

func TestBeanstalkHonorsFairnessKeyRunningLimit(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunningPerKey: new(uint32(1))})
	plain := q.add(&state.NewTask{Priority: 5000})
	first := q.add(&state.NewTask{FairnessKey: "a", Priority: 1})
	second := q.add(&state.NewTask{FairnessKey: "a", Priority: 1})
	peek := func() uint64 {
		return mustApply[state.BeanstalkView](q, OpBeanstalkPeek, &state.BeanstalkPeek{Tube: "q", State: state.BeanstalkJob_READY}).Job.GetId()
	}

	q.equal("the first job", peek(), first)
	mustApply[state.BeanstalkResult](q, OpBeanstalkReserveJob, &state.BeanstalkChange{Id: first})
	wantError(q, "does not apply", OpBeanstalkReserveJob, &state.BeanstalkChange{Id: second})
	q.equal("the first job while the key is held", peek(), plain)
}

func TestStatisticsListTenLargestFairnessKeys(t *testing.T) {
	q := newTestQueue(t)
	q.Level = fsm.MessagesLevel - 1
	q.addMany(30, &state.NewTask{FairnessKey: "flood", Type: "a"})
	q.Level = fsm.MessagesLevel
	q.addMany(30, &state.NewTask{FairnessKey: "flood", Type: "b"})
	for i := 1; i <= 11; i++ {
		q.addMany(i, &state.NewTask{FairnessKey: fmt.Sprint("k", i), Priority: 5})
	}

	largest := func() (keys []string) {
		for _, k := range q.info().LargestKeys {
			keys = append(keys, fmt.Sprint(k.Key, ":", k.Ready, "+", k.Leases))
		}
		return keys
	}

	mustApply[state.Leased](q, OpLease, &state.LeaseTasks{Selector: &state.Selector{Queue: "q"}, Max: 2})
	q.equal("keys", largest(), "[flood:58+2 k11:11+0 k10:10+0 k9:9+0 k8:8+0 k7:7+0 k6:6+0 k5:5+0 k4:4+0 k3:3+0]")

	job := mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_CANCEL, Filter: &state.Filter{FairnessKey: "flood"}})
	q.equal("cancelled tasks", job.Changed, 60)
	q.equal("first and last key", []string{largest()[0], largest()[9]}, "[k11:11+0 k2:2+0]")
}

func TestTaskReplacedWhileRunningIsNotRetried(t *testing.T) {
	for name, endLease := range map[string]func(testQueue, *state.Token){
		"fail":    func(q testQueue, k *state.Token) { q.fail(&state.Fail{Token: k}) },
		"die":     func(q testQueue, k *state.Token) { q.fail(&state.Fail{Token: k, Permanent: true}) },
		"release": func(q testQueue, k *state.Token) { mustApply[state.Outcome](q, OpRelease, &state.Release{Token: k}) },
		"expire":  func(q testQueue, _ *state.Token) { q.advance(1000) },
	} {
		q := newTestQueue(t)
		old := q.add(&state.NewTask{UniqueKey: "k"})
		token := q.lease(old)
		next := q.add(&state.NewTask{UniqueKey: "k", Replace: true})
		endLease(q, token)

		task := q.get(old).Task
		q.equal("after "+name, fmt.Sprint(task.State, ": ", task.Error), fmt.Sprint("CANCELLED: replaced by task ", next))
		wantError(q, "has replaced it", OpRetry, &state.TaskRef{Id: old})
		q.lease(next)
	}
}

func TestJobSkipsTaskReplacedAfterJobStart(t *testing.T) {
	q := newTestQueue(t)
	q.addMany(maxSteps, &state.NewTask{})
	id := q.add(&state.NewTask{UniqueKey: "k"})
	mustApply[state.Job](q, OpDropQueue, &state.StartJob{Queue: "q"})
	q.add(&state.NewTask{UniqueKey: "k", Replace: true})
	q.lease() // the queue is being deleted
	q.advance(1)
	q.lease(id)
}

func TestRetryKeepsRescheduledRunTime(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{})
	q.fail(&state.Fail{Token: q.lease(id)})
	mustApply[state.Outcome](q, OpUpdateTask, &state.UpdateTask{Task: &state.TaskRef{Id: id}, DelayMs: new(int64(day))})

	job := mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_RETRY})
	q.equal("tasks that a job rejects", job.Refused, 1)
	q.applyToTask(OpCancel, id)
	q.equal("state after a retry", q.applyToTask(OpRetry, id), state.State_SCHEDULED)
}
