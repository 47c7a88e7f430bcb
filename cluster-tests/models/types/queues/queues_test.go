package queues

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	service "github.com/holdfastdb/holdfast/rpc/types/queues"
)

// The requests pass through the service, so the model need not know the commands of the state machine.
func TestAQueueBehavesLikeTheModel(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		rapid.SyncTest(rt, func(rt *rapid.T) {
			c := servetest.New(t, nil, service.Type)
			defer c.Close()

			p := &pair{
				m:     model{paused: map[string]bool{}, maxRunning: map[string]uint32{}},
				tasks: pb.NewTasksClient(c.Conn), queues: pb.NewQueuesClient(c.Conn), workflows: pb.NewWorkflowsClient(c.Conn),
				engine: service.EngineOf(c.Conn),
			}

			actions := map[string]func(*rapid.T){
				"": p.compare, "enqueue": p.enqueue, "enqueue more": p.enqueue, "lease": p.lease, "lease more": p.lease,
				"complete": p.complete, "fail": p.fail, "extend": p.extend, "release": p.release,
				"manage": p.manage, "control": p.control, "sleep": p.sleep,
				"submit": p.submit, "cancel workflow": p.cancelWorkflow, "redrive": p.redrive,
				"update": p.update, "progress": p.progress, "delete message": p.deleteMessage, "change visibility": p.changeVisibility,
				"replace": p.replace,
			}

			rt.Repeat(actions)
			rt.Repeat(actions) // for longer histories than rapid's default
		})
	})
}

// pair sends the same requests to the queue "q" and to the model.
type pair struct {
	m         model
	tasks     pb.TasksClient
	queues    pb.QueuesClient
	workflows pb.WorkflowsClient
	engine    *service.Engine
	serial    int
	tickets   []ticket
}

// ticket is a lease that was granted at some time.
type ticket struct {
	task  *modelTask
	fence uint32
	token string
}

func (k ticket) valid() bool { return k.task.leased && k.task.fence == k.fence }

func one[T any](t *rapid.T, label string, of ...T) T { return rapid.SampledFrom(of).Draw(t, label) }

func must(t *rapid.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (p *pair) newTask(t *rapid.T) *pb.NewTask {
	p.serial++
	q := &pb.NewTask{
		Queue: "q", Payload: fmt.Append(nil, p.serial), Type: one(t, "type", "a", "b"), Priority: new(one[uint32](t, "priority", 5, 1, 10)),
		Delay: one(t, "delay", 0, 0, 0, tick, 2), MaxAttempts: one(t, "attempts", nil, new(uint32(2)), new(uint32(1))), Timeout: one(t, "timeout", nil, nil, new(1.5)),
		Backoff: &pb.Backoff{Initial: new(one(t, "backoff", 0, tick, 1)), Max: new(1.5), Jitter: new(0.0)},
		Group:   one(t, "group", "", "g", "", "h"), UniqueKey: one(t, "key", "", "", "k", "l"),
		Requires: one(t, "requires", nil, nil, nil, gpu()), FairnessKey: one(t, "fairness key", "", "ann", "bob"),
	}
	if q.UniqueKey != "" {
		q.UniqueWindow = one(t, "window", 0, 2.5)
	}

	switch extra := one(t, "extra", "", "", "", "expiry", "dependencies"); {
	case extra == "expiry":
		q.ExpiresIn = new(q.Delay + 1)
	case extra == "dependencies" && len(p.m.tasks) > 0:
		q.DependsOn, q.OnFailure = slices.Compact([]string{p.task(t).id, p.task(t).id}), one(t, "policy", "fail", "skip", "continue")
	}

	q.Replace = q.UniqueKey != "" && q.DependsOn == nil && one(t, "replace", false, true)
	return q
}

func (p *pair) task(t *rapid.T) *modelTask {
	if len(p.m.tasks) == 0 {
		t.Skip("this step needs a task: draw another")
	}
	return p.m.tasks[rapid.IntRange(0, len(p.m.tasks)-1).Draw(t, "task")]
}

// ticket draws a lease. Recent ones are more likely.
func (p *pair) ticket(t *rapid.T) ticket {
	if len(p.tickets) == 0 {
		t.Skip("this step needs a lease: draw another")
	}
	return p.tickets[len(p.tickets)-rapid.IntRange(1, len(p.tickets)).Draw(t, "leases ago")]
}

func (p *pair) enqueue(t *rapid.T) { p.send(t, p.newTask(t)) }

// replace enqueues a task that is like an earlier one.
func (p *pair) replace(t *rapid.T) {
	old := p.task(t)
	q := p.newTask(t)
	q.Type = old.Type
	q.Group = old.Group
	q.FairnessKey = old.FairnessKey
	q.Requires = old.Requires
	q.UniqueKey = cmp.Or(old.UniqueKey, "k")
	q.Replace = true
	q.DependsOn = nil
	p.send(t, q)
}

func (p *pair) send(t *rapid.T, q *pb.NewTask) {
	r, err := p.tasks.EnqueueBatch(t.Context(), &pb.EnqueueBatchRequest{Queue: "q", Tasks: []*pb.NewTask{q}})
	must(t, err)
	got := r.Results[0]
	var ok bool

	switch holder, replaced := p.m.enqueue(q); {
	case holder == nil:
		ok = got.TaskId != "" && !got.Replaced
	case replaced:
		ok = got.TaskId == holder.id && got.Replaced
	case q.Replace && holder.ended == "":
		ok = strings.Contains(got.Error, "cannot replace task "+holder.id)
	default:
		ok = got.TaskId == "" && got.DuplicateOf == holder.id
	}

	if !ok {
		t.Fatalf("got {%v}, but the holder of the key is %v", got, p.m.holder(q.UniqueKey))
	}
}

// submit enqueues a workflow of one task, whose id is the task's payload.
func (p *pair) submit(t *rapid.T) {
	q := p.newTask(t)
	q.Name = "only"
	q.UniqueKey = ""
	q.UniqueWindow = 0
	q.DependsOn = nil
	q.ExpiresIn = nil
	q.Delay = 0
	q.Replace = false
	begin := time.Now()
	_, err := p.workflows.Submit(t.Context(), &pb.SubmitRequest{WorkflowId: string(q.Payload), Tasks: []*pb.NewTask{q}})
	must(t, err)
	p.m.enqueue(q)
	p.finishTick(begin)
}

func (p *pair) cancelWorkflow(t *rapid.T) {
	task := p.task(t)
	begin := time.Now()
	if task.Name == "" {
		t.Skip("this step needs a task of a workflow: draw another")
	}

	_, err := p.workflows.CancelWorkflow(t.Context(), &pb.WorkflowRequest{WorkflowId: string(task.Payload)})
	must(t, err)
	p.m.withdraw(task)
	p.finishTick(begin)
}

// finishTick returns to the grid of the model's clock after a call that has waited for the outbox.
func (p *pair) finishTick(begin time.Time) {
	p.m.settle()
	time.Sleep(time.Duration(tick*float64(time.Second)) - time.Since(begin))
	p.m.now += tick
}

func (p *pair) redrive(t *rapid.T) {
	if p.m.count(func(o *modelTask) bool { return o.needs != nil }) > 0 {
		t.Skip("the model does not revive dependent tasks: draw another step")
	}

	job, err := p.queues.Redrive(t.Context(), &pb.JobRequest{Queue: "q"})
	must(t, err)
	if want := p.m.redrive(); job.Changed != want {
		t.Fatalf("got {%v}, want %d changed tasks", job, want)
	}
}

func (p *pair) lease(t *rapid.T) {
	q := &pb.LeaseRequest{
		Queue: "q", Max: new(one[uint32](t, "max", 1, 2, 10)), LeaseSeconds: new(one(t, "seconds", 1, 2.5)),
		Types: one(t, "types", nil, nil, []string{"a"}, []string{"b", "a"}), Labels: one(t, "labels", nil, gpu()),
	}

	waited, err := p.tasks.Wait(t.Context(), q)
	must(t, err)
	var r *pb.LeaseResponse

	received := one(t, "over SQS", false, true)
	if received {
		r, err = p.engine.Receive(t.Context(), q)
	} else {
		r, err = p.tasks.Lease(t.Context(), q)
	}

	must(t, err)
	want := p.m.lease(q, r.Tasks, received)
	if len(r.Tasks) != len(want) || len(waited.Queues) != min(1, len(want)) {
		t.Fatalf("Wait returned %q and Lease %v, want %v", waited.Queues, r.Tasks, want)
	}

	for i, got := range r.Tasks {
		w := want[i]
		p.same(t, got, w)
		if got.LeaseSeconds != w.until-p.m.now || len(got.Dependencies) != len(w.needs) {
			t.Fatalf("got {%v}, want a lease of %v s and %d dependencies", got, w.until-p.m.now, len(w.needs))
		}

		for _, d := range got.Dependencies {
			if !slices.ContainsFunc(w.needs, func(o *modelTask) bool {
				return o.id == d.TaskId && cmp.Or(w.heard[o], o.ended) == d.State && bytes.Equal(o.result, d.Result)
			}) {
				t.Fatalf("the model has no dependency {%v}", d)
			}
		}
		p.tickets = append(p.tickets, ticket{w, w.fence, got.LeaseToken})
	}
}

// accepted checks the error of a call with a lease token, and returns want.
func accepted(t *rapid.T, err error, want bool) bool {
	t.Helper()
	if want {
		must(t, err)
	} else if err == nil || !strings.Contains(err.Error(), "lease was lost") {
		t.Fatalf("got %v, want a lost lease", err)
	}
	return want
}

func (p *pair) complete(t *rapid.T) {
	k := p.ticket(t)
	q := &pb.CompleteRequest{TaskId: k.task.id, LeaseToken: k.token, Result: fmt.Append(nil, p.serial)}
	if one(t, "follow-up", false, true) {
		q.FollowUps = append(q.FollowUps, p.newTask(t))
	}

	repeated := k.task.ended == "completed" && k.task.fence == k.fence
	r, err := p.tasks.Complete(t.Context(), q)
	if accepted(t, err, repeated || (k.valid() && k.task.ended == "")) && !repeated {
		p.m.complete(k.task, q)
	} else if k.valid() { // it was cancelled, and its worker has stopped
		k.task.leased = false
	}

	if r.GetRepeated() != repeated {
		t.Fatalf("got {%v}, want repeated = %v", r, repeated)
	}
}

func (p *pair) fail(t *rapid.T) {
	k := p.ticket(t)
	q := &pb.FailRequest{TaskId: k.task.id, LeaseToken: k.token, Permanent: one(t, "permanent", false, false, true), RetryAfter: one(t, "after", nil, nil, new(2.0))}
	if _, err := p.tasks.Fail(t.Context(), q); accepted(t, err, k.valid()) {
		p.m.fail(k.task, q)
	}
}

func (p *pair) extend(t *rapid.T) {
	k := p.ticket(t)
	seconds := one(t, "seconds", nil, new(1.0), new(3.0))
	r, err := p.tasks.Extend(t.Context(), &pb.ExtendRequest{TaskId: k.task.id, LeaseToken: k.token, LeaseSeconds: seconds})
	if !accepted(t, err, k.valid()) {
		return
	}

	p.m.extend(k.task, *cmp.Or(seconds, new(0.0)))
	if left := k.task.until - p.m.now; r.Cancelled != (k.task.ended != "") || (!r.Cancelled && r.LeaseSeconds != left) {
		t.Fatalf("got {%v}, want %v s for a task that is %s", r, left, p.m.state(k.task))
	}
}

func (p *pair) release(t *rapid.T) {
	k := p.ticket(t)
	delay := one(t, "delay", 0, 1.0)
	if _, err := p.tasks.Release(t.Context(), &pb.ReleaseRequest{TaskId: k.task.id, LeaseToken: k.token, Delay: delay}); accepted(t, err, k.valid()) {
		p.m.release(k.task, delay)
	}
}

func (p *pair) progress(t *rapid.T) {
	k := p.ticket(t)
	percent := one(t, "percent", 10.0, 90.0)
	if _, err := p.tasks.ReportProgress(t.Context(), &pb.ProgressRequest{TaskId: k.task.id, LeaseToken: k.token, Percent: &percent}); accepted(t, err, k.valid()) {
		k.task.percent = percent
	}
}

func (p *pair) update(t *rapid.T) {
	task := p.task(t)
	q := &pb.UpdateTaskRequest{TaskId: task.id, Delay: one(t, "delay", nil, new(0.0), new(1.0))}
	if q.Delay == nil || one(t, "also the priority", false, true) {
		q.Priority = new(one[uint32](t, "priority", 5, 1, 10))
	}

	before := p.m.state(task)
	if _, err := p.tasks.UpdateTask(t.Context(), q); p.m.update(task, q) != (err == nil) {
		t.Fatalf("for a task that is %s: got the error %v", before, err)
	}
}

// changeMessage sends what DeleteMessage or ChangeMessageVisibility of SQS sends, and checks whether it succeeds.
func (p *pair) changeMessage(t *rapid.T, k ticket, visibilityMs *int64, want bool) bool {
	r := &state.SQSOutcomes{}
	command := &state.SQSChanges{Queue: "q", Changes: []*state.SQSChanges_Change{{Token: service.ParseToken(k.token), VisibilityMs: visibilityMs}}}
	must(t, p.engine.Do(t.Context(), routing.Slot("q"), machine.OpSQSChange, command, r))
	if (r.Outcomes[0] == state.SQSOutcomes_DONE) != want {
		t.Fatalf("for a task that is %s: got %v, want success = %v", p.m.state(k.task), r.Outcomes[0], want)
	}
	return want
}

func (p *pair) deleteMessage(t *rapid.T) {
	k := p.ticket(t)
	task, isLatest := k.task, k.task.fence == k.fence
	isGone := task.ended == "completed" || task.ended == "deleted" || (isLatest && (task.ended == "cancelled" || task.ended == "expired"))
	completes := isLatest && task.ended == "" && (task.leased || (task.received && p.m.state(task) != "waiting"))
	p.changeMessage(t, k, nil, isGone || completes)

	switch {
	case completes && task.leased:
		p.m.complete(task, &pb.CompleteRequest{})
	case completes: // after its visibility timeout, which has used up the attempt
		task.used = max(task.used, 1) - 1
		p.m.complete(task, &pb.CompleteRequest{})
	case isLatest:
		task.leased = false
	}
}

func (p *pair) changeVisibility(t *rapid.T) {
	k := p.ticket(t)
	seconds := one(t, "seconds", 0, 1.0, 3.0)
	fits := seconds == 0 || (k.task.ended == "" && p.m.now+seconds <= k.task.timeout)
	switch {
	case !p.changeMessage(t, k, new(int64(seconds*1000)), k.valid() && fits):
	case seconds == 0:
		p.m.endReceive(k.task)
	default:
		p.m.extend(k.task, seconds)
	}
}

// manage cancels, retries or deletes a task. The model does not cover the last two for tasks that take part in
// dependencies.
func (p *pair) manage(t *rapid.T) {
	task := p.task(t)
	call := p.tasks.Cancel

	apply := p.m.cancel
	if task.needs == nil && p.m.count(func(o *modelTask) bool { return slices.Contains(o.needs, task) }) == 0 {
		switch one(t, "verb", "retry", "cancel", "delete") {
		case "retry":
			call = p.tasks.Retry
			apply = p.m.retry
		case "delete":
			call = p.tasks.DeleteTask
			apply = p.m.delete
		}
	}

	before := p.m.state(task)
	r, err := call(t.Context(), &pb.TaskRequest{TaskId: task.id})
	if ok := apply(task); ok != (err == nil) || (ok && r.State != p.m.state(task)) {
		t.Fatalf("for a task that is %s: got {%v}, %v; want %s, success = %v", before, r, err, p.m.state(task), ok)
	}
}

// control sets the pause and max_running of the queue or of a type, and the other limits of the queue.
func (p *pair) control(t *rapid.T) {
	typ := one(t, "type", "a", "")
	paused := one(t, "paused", false, false, false, true)
	most := one[uint32](t, "max running", 0, 1, 2)
	p.m.paused[typ], p.m.maxRunning[typ] = paused, most

	q := &pb.ConfigureRequest{Queue: "q", MaxRunning: &most}
	if typ != "" {
		q = &pb.ConfigureRequest{Queue: "q", MaxRunningByType: map[string]uint32{typ: most}}
	}

	p.m.maxPerKey, p.m.maxReceives = one[uint32](t, "max per key", 0, 1, 2), one[uint32](t, "max receives", 0, 2)
	q.MaxRunningPerKey = &p.m.maxPerKey
	q.Sqs = &pb.SQSSettings{MaxReceives: &p.m.maxReceives}
	_, err := p.queues.Configure(t.Context(), proto.CloneOf(q))
	must(t, err)

	call := p.queues.Resume
	if paused {
		call = p.queues.Pause
	}

	_, err = call(t.Context(), &pb.PauseRequest{Queue: "q", Type: typ})
	must(t, err)
}

func (p *pair) sleep(t *rapid.T) {
	for range one(t, "ticks", 1, 2, 5) {
		time.Sleep(time.Duration(tick * float64(time.Second)))
		p.m.now += tick
		p.m.settle()
	}
}

func (p *pair) same(t *rapid.T, got *pb.Task, want *modelTask) {
	t.Helper()
	if got.Priority != *want.Priority || got.Progress.GetPercent() != want.percent {
		t.Fatalf("got {%v}, want priority %d and %v percent", got, *want.Priority, want.percent)
	}

	wantState := p.m.state(want)
	attempt := want.used
	if wantState == "running" {
		attempt++
	}
	if !bytes.Equal(got.Payload, want.Payload) || got.State != wantState || got.Attempt != attempt || got.Fence != want.fence || !bytes.Equal(got.Result, want.result) {
		t.Fatalf("got {%v}, want payload %s, state %s, attempt %d, fence %d, result %q", got, want.Payload, wantState, attempt, want.fence, want.result)
	}
}

// compare compares all tasks and the statistics, and gives the model the ids of new tasks.
func (p *pair) compare(t *rapid.T) {
	p.m.settle()
	_, err := p.queues.GetQueue(t.Context(), &pb.QueueRequest{Queue: "q"}) // fires the timers that are due
	must(t, err)
	synctest.Wait() // for the outbox

	all, err := list(t.Context(), p.queues, "q")
	must(t, err)
	if len(all) != len(p.m.tasks) {
		t.Fatalf("got the tasks %v, want %v", all, p.m.tasks)
	}

	depth := make(map[protoreflect.Name]uint64)
	for i, got := range all {
		p.same(t, got, p.m.tasks[i])
		p.m.tasks[i].id = got.TaskId
		depth[protoreflect.Name(got.State)]++
	}

	q, err := p.queues.GetQueue(t.Context(), &pb.QueueRequest{Queue: "q"})
	must(t, err)

	counts := q.Depth.ProtoReflect()
	for i := range counts.Descriptor().Fields().Len() {
		if f := counts.Descriptor().Fields().Get(i); counts.Get(f).Uint() != depth[f.Name()] {
			t.Fatalf("got the depth {%v}, want %v", q.Depth, depth)
		}
	}
}
