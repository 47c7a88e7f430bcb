package queues

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// testQueue is the queue "q" in a shard that checks all invariants after each command.
type testQueue struct {
	*messagetest.Shard
	t *testing.T
}

func newTestQueue(t *testing.T) testQueue { return testQueue{messagetest.New(t, Type()), t} }

// mustApply executes an operation and fails the test on error.
func mustApply[R any, PR message.Pointer[R], Q any, PQ message.Pointer[Q]](q testQueue, op uint8, req PQ) PR {
	q.t.Helper()
	resp, err := messagetest.Do[R, PR](q.Shard, op, req)
	if err != nil {
		q.t.Fatalf("operation %d {%v}: %v", op, req, err)
	}
	return resp
}

// wantError executes an operation and checks that it fails with an error message containing text.
func wantError[Q any, PQ message.Pointer[Q]](q testQueue, text string, op uint8, req PQ) {
	q.t.Helper()
	if _, err := messagetest.Do[state.Empty](q.Shard, op, req); err == nil || !strings.Contains(err.Error(), text) {
		q.t.Fatalf("operation %d {%v}: got error %v, want %q", op, req, err, text)
	}
}

// equal compares the printed forms, so that want can be an untyped constant or a string.
func (q testQueue) equal(what string, got, want any) {
	q.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		q.t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func enqueueOf(tasks ...*state.NewTask) *state.Enqueue {
	return &state.Enqueue{Queue: "q", Tasks: tasks}
}

// add enqueues a task and returns its ID.
func (q testQueue) add(n *state.NewTask) uint64 {
	q.t.Helper()
	return mustApply[state.Enqueued](q, OpEnqueue, enqueueOf(n)).Id
}

func (q testQueue) addMany(count int, n *state.NewTask) {
	q.t.Helper()
	mustApply[state.EnqueueResults](q, OpEnqueueBatch, enqueueOf(slices.Repeat([]*state.NewTask{n}, count)...))
}

// leaseOf returns a command that leases as many matching tasks as possible for one second.
func leaseOf(s *state.Selector) *state.LeaseTasks {
	s.Queue = "q"
	return &state.LeaseTasks{Selector: s, Worker: "w", Max: MaxTasks, LeaseMs: 1000, Secret: []byte("secret")}
}

// lease leases all ready tasks, checks that their IDs equal want, and returns the first task's token. Without arguments, it
// asserts that no task can be leased.
func (q testQueue) lease(want ...uint64) *state.Token {
	q.t.Helper()
	return q.leaseWith(leaseOf(&state.Selector{}), want...)
}

func (q testQueue) leaseWith(req *state.LeaseTasks, want ...uint64) (first *state.Token) {
	q.t.Helper()
	var got []uint64
	for _, g := range mustApply[state.Leased](q, OpLease, req).Grants {
		got = append(got, g.Id)
		first = cmp.Or(first, &state.Token{Id: g.Id, Fence: g.Fence, Secret: req.Secret})
	}

	q.equal("leased tasks", got, want)
	return first
}

func (q testQueue) complete(token *state.Token) *state.Outcome {
	q.t.Helper()
	return mustApply[state.Outcome](q, OpComplete, &state.Complete{Token: token})
}

func (q testQueue) fail(req *state.Fail) *state.Outcome {
	q.t.Helper()
	return mustApply[state.Outcome](q, OpFail, req)
}

// applyToTask executes an operation that takes a TaskRef and returns the task's new state.
func (q testQueue) applyToTask(op uint8, id uint64) state.State {
	q.t.Helper()
	return mustApply[state.Outcome](q, op, &state.TaskRef{Id: id}).State
}

func (q testQueue) get(id uint64) *state.TaskInfo {
	q.t.Helper()
	return mustApply[state.TaskInfo](q, OpGetTask, &state.TaskRef{Id: id})
}

func (q testQueue) info() *state.QueueInfo {
	q.t.Helper()
	return mustApply[state.QueueInfo](q, OpGetQueue, &state.QueueRef{Queue: "q"})
}

func (q testQueue) configure(s *state.Settings, limits ...*state.Configure_TypeLimit) {
	q.t.Helper()
	mustApply[state.Empty](q, OpConfigure, &state.Configure{Queue: "q", Settings: s, TypeLimits: limits})
}

// advance moves shard time forward by ms and runs the expiry sweep.
func (q testQueue) advance(ms fsm.Time) {
	q.t.Helper()
	q.Now += ms
	q.Sweep()
}

func TestPausesStopLeases(t *testing.T) {
	q := newTestQueue(t)
	mustApply[state.Empty](q, OpPause, &state.Pause{Queue: "q", Type: "a", Paused: true})
	mustApply[state.Empty](q, OpPause, &state.Pause{Queue: "q", Paused: true, LengthMs: 500})

	a := q.add(&state.NewTask{Type: "a"})
	b := q.add(&state.NewTask{Type: "b"})
	q.lease()
	q.Now += 500
	q.equal("next timer", q.info().NextDueAt, q.Now)
	q.lease(b)
	mustApply[state.Empty](q, OpPause, &state.Pause{Queue: "q", Type: "a"})
	q.lease(a)
}

func TestRunningTasksAreLimitedByQueueAndType(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxRunning: new(uint32(2))}, &state.Configure_TypeLimit{Type: "a", MaxRunning: 1})
	a1 := q.add(&state.NewTask{Type: "a"})
	a2 := q.add(&state.NewTask{Type: "a"})
	b := q.add(&state.NewTask{Type: "b"})
	q.add(&state.NewTask{Type: "b"})
	q.complete(q.lease(a1, b))
	q.lease(a2)
}

func TestLeaseRequestMustIncludeQueueRatePolicy(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{RatePolicy: new("slow")})
	id := q.add(&state.NewTask{})
	req := leaseOf(&state.Selector{})
	req.RatePolicy = mustApply[state.Leased](q, OpLease, req).Available.RatePolicy
	q.leaseWith(req, id)
}

func TestChangedDefaultsApplyToNewTasks(t *testing.T) {
	q := newTestQueue(t)
	old := q.add(&state.NewTask{})
	q.configure(&state.Settings{MaxAttempts: new(uint32(3)), Backoff: &state.Backoff{MaxMs: new(int64(9))}})
	q.configure(&state.Settings{TimeoutMs: new(int64(5000))})

	task := q.get(q.add(&state.NewTask{Backoff: &state.Backoff{InitialMs: new(int64(7))}})).Task
	q.equal("settings", []any{task.MaxAttempts, task.TimeoutMs, *task.Backoff.InitialMs, *task.Backoff.MaxMs}, "[3 5000 7 9]")
	q.equal("attempts of the older task", q.get(old).Task.MaxAttempts, DefaultMaxAttempts)
}

func TestLanesAreLimited(t *testing.T) {
	q := newTestQueue(t)
	var limits []*state.Configure_TypeLimit
	for i := range MaxSubqueues - 1 {
		limits = append(limits, &state.Configure_TypeLimit{Type: strconv.Itoa(i), MaxRunning: 1})
	}

	q.configure(nil, limits...)
	id := q.add(&state.NewTask{Type: "last"})
	q.add(&state.NewTask{Type: "1"})
	wantError(q, "combinations", OpEnqueue, enqueueOf(&state.NewTask{Type: "new"}))
	wantError(q, "combinations", OpEnqueue, enqueueOf(&state.NewTask{Type: "1", Requires: []*state.Pair{{Key: "gpu"}}}))
	wantError(q, "combinations", OpPause, &state.Pause{Queue: "q", Type: "new", Paused: true})
	q.applyToTask(OpDeleteTask, id)
	q.add(&state.NewTask{Type: "new"})
}

func TestDeadTasksHaveTheirOwnRetention(t *testing.T) {
	q := newTestQueue(t)
	q.complete(q.lease(q.add(&state.NewTask{})))
	q.fail(&state.Fail{Token: q.lease(q.add(&state.NewTask{})), Permanent: true})
	q.advance(day - 1)
	q.equal("tasks before a day has passed", sum(q.info().Queue.Depth), 2)
	q.advance(1)
	wantError(q, "it has 1 tasks", OpDeleteQueue, &state.QueueRef{Queue: "q"})
	q.configure(&state.Settings{DeadRetentionMs: new(int64(day))})
	q.Sweep()
	q.equal("tasks", sum(q.info().Queue.Depth), 0)
}

func TestStatisticsCoverLastMinutes(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{Priority: 3})
	q.equal("oldest ready task", q.info().OldestReadyAt, q.Now)
	q.equal("ready with priority 3", q.info().Queue.ReadyByPriority[2], 1)
	q.Now += 72
	token := q.lease(id)
	q.Now += 5
	q.complete(token)

	for _, want := range []string{"[1 1 72 5]", "[1 0 72 5]", "[1 0 0 0]"} {
		i := q.info()
		q.equal("total, recent, wait, run", []any{i.Queue.Totals.Completed, i.Recent.Completed, i.Wait.P50Ms, i.Run.P99Ms}, want)
		q.Now += 100_000
	}
}

func TestHistogramRelativeErrorIsAtMostOneEighth(t *testing.T) {
	for ms := int64(0); ms < 1000*day; ms += 1 + ms/50 {
		if got := bucketMidpoint(bucketOf(ms)); max(got-ms, ms-got) > ms/8 {
			t.Fatalf("%d ms are reported as %d", ms, got)
		}
	}
}

func TestListTasksPaginatesMatchesOldestFirst(t *testing.T) {
	q := newTestQueue(t)
	var want, got []uint64
	for i := range int64(5) {
		want = append(want, q.add(&state.NewTask{Type: "a", DelayMs: i % 2}))
		q.add(&state.NewTask{Type: "b"})
	}

	req := &state.ListTasks{Queue: "q", Filter: &state.Filter{Type: "a"}, Limit: 2}
	for range 3 {
		page := mustApply[state.TaskList](q, OpListTasks, req)
		q.equal("total", page.GetTotal(), 5)
		for _, info := range page.Tasks {
			got = append(got, info.Task.Id)
		}
		req.After = page.Next
	}

	q.equal("tasks", got, want)
	q.equal("cursor after the last page", req.After, 0)
}

func TestQueuesAreListedByName(t *testing.T) {
	q := newTestQueue(t)
	for _, name := range []string{"a/4", "b", "a/2", "a/1", "a/3"} {
		mustApply[state.Empty](q, OpConfigure, &state.Configure{Queue: name})
	}

	for after, want := range map[string]string{"": "[true a/1 a/2]", "a/2": "[false a/3 a/4]"} {
		page := mustApply[state.QueueList](q, OpListQueues, &state.ListQueues{Prefix: "a/", After: after, Limit: 2})
		got := []any{page.More}
		for _, info := range page.Queues {
			got = append(got, info.Queue.Name)
		}
		q.equal("more, names", got, want)
	}
}

func TestSweepFinishesJobAndSkipsTasksEnqueuedLater(t *testing.T) {
	q := newTestQueue(t)
	q.addMany(maxSteps+5, &state.NewTask{})
	stopped := mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_CANCEL})
	mustApply[state.Job](q, OpStopJob, &state.JobRef{Queue: "q", Id: stopped.Id})
	q.Sweep()
	q.equal("tasks that the stopped job left", q.info().Queue.Depth[state.State_READY], 5)

	j := mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_DELETE})
	later := q.add(&state.NewTask{})
	q.Sweep()
	j = mustApply[state.Job](q, OpGetJob, &state.JobRef{Queue: "q", Id: j.Id})
	q.equal("total, changed, end", []any{j.Total, j.Changed, j.FinishedAt}, []any{maxSteps + 5, maxSteps + 5, q.Now})
	q.lease(later)
}

func TestJobObeysItsFilterAndLimit(t *testing.T) {
	q := newTestQueue(t)
	var ids []uint64
	for _, reason := range []string{"disk 1", "network", "disk 2", "disk 3"} {
		ids = append(ids, q.fail(&state.Fail{Token: q.lease(q.add(&state.NewTask{UniqueKey: reason})), Error: reason, Permanent: true}).Id)
	}

	holder := q.add(&state.NewTask{UniqueKey: "disk 1"})
	j := mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Ids: ids, Filter: &state.Filter{ErrorContains: "disk"}, Limit: 1})
	q.equal("examined, changed, rejected", []any{j.Examined, j.Changed, j.Refused}, "[3 1 1]")
	q.lease(ids[2], holder)
}

func TestUnfilteredRetryJobSkipsExpiredAndCancelledTasks(t *testing.T) {
	q := newTestQueue(t)
	late := q.add(&state.NewTask{ExpiresInMs: 500})
	cancelled := q.add(&state.NewTask{})
	q.applyToTask(OpCancel, cancelled)
	q.fail(&state.Fail{Token: q.lease(late), Permanent: true})
	q.advance(500)

	j := mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Filter: &state.Filter{}})
	q.equal("changed, rejected", []any{j.Changed, j.Refused}, "[0 2]")
	q.lease()
	q.applyToTask(OpRetry, late)
	mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Filter: &state.Filter{State: state.State_CANCELLED}})
	q.lease(late, cancelled)
}

func TestRetriedTaskUsesCurrentDefaultsForUnsetOptions(t *testing.T) {
	q := newTestQueue(t)
	q.configure(&state.Settings{MaxAttempts: new(uint32(1)), TimeoutMs: new(int64(1000))})
	id := q.add(&state.NewTask{MaxAttempts: 2, Backoff: &state.Backoff{InitialMs: new(int64(7))}})
	q.fail(&state.Fail{Token: q.lease(id), Permanent: true})
	q.configure(&state.Settings{MaxAttempts: new(uint32(9)), TimeoutMs: new(int64(5000)), Backoff: &state.Backoff{InitialMs: new(int64(1)), MaxMs: new(int64(8))}})
	q.applyToTask(OpRetry, id)
	task := q.get(id).Task
	q.equal("settings", []any{task.MaxAttempts, task.TimeoutMs, *task.Backoff.InitialMs, *task.Backoff.MaxMs}, "[2 5000 7 8]")
}

func TestDeletingPurgedTaskReleasesUniqueWindow(t *testing.T) {
	q := newTestQueue(t)
	unique := &state.NewTask{UniqueKey: "k", UniqueWindowMs: 30 * day}
	id := q.add(unique)
	q.complete(q.lease(id))
	q.advance(day)
	q.equal("tasks", sum(q.info().Queue.Depth), 0)
	wantError(q, "duplicate", OpEnqueue, enqueueOf(unique))
	q.applyToTask(OpDeleteTask, id)
	q.add(unique)
}

func TestScheduledTaskTimesAreRelativeToOccurrence(t *testing.T) {
	q := newTestQueue(t)
	at := int64(q.Now) - 400
	task := q.get(q.add(&state.NewTask{
		Origin: &state.Origin{OccurrenceAt: at}, DelayMs: 500, ExpiresInMs: 600, UniqueKey: "k", UniqueWindowMs: 700,
	})).Task
	q.equal("start, expiry, end of the window", []any{task.RunAt - at, task.ExpiresAt - at, task.UniqueUntil - at}, "[500 600 700]")
}

func TestEnqueueRejectsTaskThatExpiresBeforeRunTime(t *testing.T) {
	q := newTestQueue(t)
	now := int64(q.Now)
	for _, n := range []*state.NewTask{{DelayMs: 10, ExpiresAt: now + 10}, {RunAt: now + 10, ExpiresInMs: 5}} {
		wantError(q, "would expire before", OpEnqueue, enqueueOf(n))
	}
}

func TestBacklogRespectsRunningLimitsAndPauses(t *testing.T) {
	q := newTestQueue(t)
	q.addMany(5, &state.NewTask{Type: "a"})
	q.addMany(3, &state.NewTask{Type: "b"})
	q.equal("without limits", q.info().GetBacklog(), 8)
	q.configure(nil, &state.Configure_TypeLimit{Type: "a", MaxRunning: 2})
	q.equal("with a limit for a type", q.info().GetBacklog(), 5)
	q.configure(&state.Settings{MaxRunning: new(uint32(4))})
	q.equal("with a limit for the queue", q.info().GetBacklog(), 4)
	mustApply[state.Empty](q, OpPause, &state.Pause{Queue: "q", Type: "b", Paused: true})
	q.equal("with a paused type", q.info().GetBacklog(), 2)
	mustApply[state.Empty](q, OpPause, &state.Pause{Queue: "q", Paused: true})
	q.equal("paused", q.info().GetBacklog(), 0)
}
