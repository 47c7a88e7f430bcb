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
func TestQueueMatchesModel(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		rapid.SyncTest(rt, func(rt *rapid.T) {
			c := servetest.New(t, nil, service.Type)
			defer c.Close()

			p := &pair{
				model: model{paused: map[string]bool{}, maxRunning: map[string]uint32{}},
				tasks: pb.NewTasksClient(c.Conn), queues: pb.NewQueuesClient(c.Conn), workflows: pb.NewWorkflowsClient(c.Conn),
				engine: service.EngineOf(c.Conn),
			}

			actions := map[string]func(*rapid.T){
				"": p.compare, "enqueue": p.enqueue, "enqueue more": p.enqueue, "lease": p.lease, "lease more": p.lease,
				"complete": p.complete, "fail": p.fail, "extend": p.extend, "release": p.release,
				"manage": p.manage, "control": p.configure, "sleep": p.sleep,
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
	model     model
	tasks     pb.TasksClient
	queues    pb.QueuesClient
	workflows pb.WorkflowsClient
	engine    *service.Engine
	serial    int
	leases    []grantedLease
}

// grantedLease is a lease that the queue granted. It may have ended since.
type grantedLease struct {
	task  *modelTask
	fence uint32
	token string
}

func (l grantedLease) valid() bool { return l.task.leased && l.task.fence == l.fence }

func oneOf[T any](t *rapid.T, label string, v ...T) T { return rapid.SampledFrom(v).Draw(t, label) }

func must(t *rapid.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (p *pair) newTask(t *rapid.T) *pb.NewTask {
	p.serial++
	req := &pb.NewTask{
		Queue: "q", Payload: fmt.Append(nil, p.serial), Type: oneOf(t, "type", "a", "b"), Priority: new(oneOf[uint32](t, "priority", 5, 1, 10)),
		Delay: oneOf(t, "delay", 0, 0, 0, tick, 2), MaxAttempts: oneOf(t, "attempts", nil, new(uint32(2)), new(uint32(1))), Timeout: oneOf(t, "timeout", nil, nil, new(1.5)),
		Backoff: &pb.Backoff{Initial: new(oneOf(t, "backoff", 0, tick, 1)), Max: new(1.5), Jitter: new(0.0)},
		Group:   oneOf(t, "group", "", "g", "", "h"), UniqueKey: oneOf(t, "key", "", "", "k", "l"),
		Requires: oneOf(t, "requires", nil, nil, nil, gpuLabels()), FairnessKey: oneOf(t, "fairness key", "", "ann", "bob"),
	}
	if req.UniqueKey != "" {
		req.UniqueWindow = oneOf(t, "window", 0, 2.5)
	}

	switch extra := oneOf(t, "extra", "", "", "", "expiry", "dependencies"); {
	case extra == "expiry":
		req.ExpiresIn = new(req.Delay + 1)
	case extra == "dependencies" && len(p.model.tasks) > 0:
		req.DependsOn, req.OnFailure = slices.Compact([]string{p.drawTask(t).id, p.drawTask(t).id}), oneOf(t, "policy", "fail", "skip", "continue")
	}

	req.Replace = req.UniqueKey != "" && req.DependsOn == nil && oneOf(t, "replace", false, true)
	return req
}

func (p *pair) drawTask(t *rapid.T) *modelTask {
	if len(p.model.tasks) == 0 {
		t.Skip("this step needs a task: draw another")
	}
	return p.model.tasks[rapid.IntRange(0, len(p.model.tasks)-1).Draw(t, "task")]
}

// drawLease draws a granted lease. Recent ones are more likely.
func (p *pair) drawLease(t *rapid.T) grantedLease {
	if len(p.leases) == 0 {
		t.Skip("this step needs a lease: draw another")
	}
	return p.leases[len(p.leases)-rapid.IntRange(1, len(p.leases)).Draw(t, "leases ago")]
}

func (p *pair) enqueue(t *rapid.T) { p.send(t, p.newTask(t)) }

// replace enqueues a task with Replace set and with the fields that a replacement must share with an existing task.
func (p *pair) replace(t *rapid.T) {
	old := p.drawTask(t)
	req := p.newTask(t)
	req.Type = old.Type
	req.Group = old.Group
	req.FairnessKey = old.FairnessKey
	req.Requires = old.Requires
	req.UniqueKey = cmp.Or(old.UniqueKey, "k")
	req.Replace = true
	req.DependsOn = nil
	p.send(t, req)
}

func (p *pair) send(t *rapid.T, req *pb.NewTask) {
	resp, err := p.tasks.EnqueueBatch(t.Context(), &pb.EnqueueBatchRequest{Queue: "q", Tasks: []*pb.NewTask{req}})
	must(t, err)
	got := resp.Results[0]
	var ok bool

	switch holder, replaced := p.model.enqueue(req); {
	case holder == nil:
		ok = got.TaskId != "" && !got.Replaced
	case replaced:
		ok = got.TaskId == holder.id && got.Replaced
	case req.Replace && holder.finalState == "":
		ok = strings.Contains(got.Error, "cannot replace task "+holder.id)
	default:
		ok = got.TaskId == "" && got.DuplicateOf == holder.id
	}

	if !ok {
		t.Fatalf("got {%v}, but the holder of the key is %v", got, p.model.keyHolder(req.UniqueKey))
	}
}

// submit enqueues a workflow of one task, using the task's payload as the workflow id.
func (p *pair) submit(t *rapid.T) {
	req := p.newTask(t)
	req.Name = "only"
	req.UniqueKey = ""
	req.UniqueWindow = 0
	req.DependsOn = nil
	req.ExpiresIn = nil
	req.Delay = 0
	req.Replace = false
	begin := time.Now()
	_, err := p.workflows.Submit(t.Context(), &pb.SubmitRequest{WorkflowId: string(req.Payload), Tasks: []*pb.NewTask{req}})
	must(t, err)
	p.model.enqueue(req)
	p.finishTick(begin)
}

func (p *pair) cancelWorkflow(t *rapid.T) {
	task := p.drawTask(t)
	begin := time.Now()
	if task.Name == "" {
		t.Skip("this step needs a task of a workflow: draw another")
	}

	_, err := p.workflows.CancelWorkflow(t.Context(), &pb.WorkflowRequest{WorkflowId: string(task.Payload)})
	must(t, err)
	p.model.cancelWorkflow(task)
	p.finishTick(begin)
}

// finishTick sleeps until one tick after begin. It realigns real and model time after a call that waited for the outbox.
func (p *pair) finishTick(begin time.Time) {
	p.model.applyDueTransitions()
	time.Sleep(time.Duration(tick*float64(time.Second)) - time.Since(begin))
	p.model.now += tick
}

func (p *pair) redrive(t *rapid.T) {
	if p.model.count(func(o *modelTask) bool { return o.dependencies != nil }) > 0 {
		t.Skip("the model does not revive dependent tasks: draw another step")
	}

	job, err := p.queues.Redrive(t.Context(), &pb.JobRequest{Queue: "q"})
	must(t, err)
	if want := p.model.redrive(); job.Changed != want {
		t.Fatalf("got {%v}, want %d changed tasks", job, want)
	}
}

func (p *pair) lease(t *rapid.T) {
	req := &pb.LeaseRequest{
		Queue: "q", Max: new(oneOf[uint32](t, "max", 1, 2, 10)), LeaseSeconds: new(oneOf(t, "seconds", 1, 2.5)),
		Types: oneOf(t, "types", nil, nil, []string{"a"}, []string{"b", "a"}), Labels: oneOf(t, "labels", nil, gpuLabels()),
	}

	waited, err := p.tasks.Wait(t.Context(), req)
	must(t, err)
	var resp *pb.LeaseResponse

	viaSQS := oneOf(t, "over SQS", false, true)
	if viaSQS {
		resp, err = p.engine.Receive(t.Context(), req)
	} else {
		resp, err = p.tasks.Lease(t.Context(), req)
	}

	must(t, err)
	wantReady := min(1, len(p.model.candidates(req)))
	want := p.model.lease(req, resp.Tasks, viaSQS, func(task *modelTask) bool {
		got, err := p.tasks.GetTask(t.Context(), &pb.TaskRequest{TaskId: task.id})
		must(t, err)
		return got.State == "dead"
	})
	if len(resp.Tasks) != len(want) || len(waited.Queues) != wantReady {
		t.Fatalf("Wait returned %q and Lease %v, want %v", waited.Queues, resp.Tasks, want)
	}

	for i, got := range resp.Tasks {
		w := want[i]
		p.requireSameTask(t, got, w)
		if got.LeaseSeconds != w.leaseExpiry-p.model.now || len(got.Dependencies) != len(w.dependencies) {
			t.Fatalf("got {%v}, want a lease of %v s and %d dependencies", got, w.leaseExpiry-p.model.now, len(w.dependencies))
		}

		for _, d := range got.Dependencies {
			if !slices.ContainsFunc(w.dependencies, func(o *modelTask) bool {
				return o.id == d.TaskId && cmp.Or(w.observedStates[o], o.finalState) == d.State && bytes.Equal(o.result, d.Result)
			}) {
				t.Fatalf("the model has no dependency {%v}", d)
			}
		}
		p.leases = append(p.leases, grantedLease{w, w.fence, got.LeaseToken})
	}
}

// requireTokenAccepted requires err to be nil if want is set, and a lost-lease error otherwise. It returns want.
func requireTokenAccepted(t *rapid.T, err error, want bool) bool {
	t.Helper()
	if want {
		must(t, err)
	} else if err == nil || !strings.Contains(err.Error(), "lease was lost") {
		t.Fatalf("got %v, want a lost lease", err)
	}
	return want
}

func (p *pair) complete(t *rapid.T) {
	granted := p.drawLease(t)
	req := &pb.CompleteRequest{TaskId: granted.task.id, LeaseToken: granted.token, Result: fmt.Append(nil, p.serial)}
	if oneOf(t, "follow-up", false, true) {
		req.FollowUps = append(req.FollowUps, p.newTask(t))
	}

	repeated := granted.task.finalState == "completed" && granted.task.fence == granted.fence
	resp, err := p.tasks.Complete(t.Context(), req)
	if requireTokenAccepted(t, err, repeated || (granted.valid() && granted.task.finalState == "")) && !repeated {
		p.model.complete(granted.task, req)
	} else if granted.valid() { // the task was cancelled, and the rejected Complete releases its lease
		granted.task.leased = false
	}

	if resp.GetRepeated() != repeated {
		t.Fatalf("got {%v}, want repeated = %v", resp, repeated)
	}
}

func (p *pair) fail(t *rapid.T) {
	granted := p.drawLease(t)
	req := &pb.FailRequest{TaskId: granted.task.id, LeaseToken: granted.token, Permanent: oneOf(t, "permanent", false, false, true), RetryAfter: oneOf(t, "after", nil, nil, new(2.0))}
	if _, err := p.tasks.Fail(t.Context(), req); requireTokenAccepted(t, err, granted.valid()) {
		p.model.fail(granted.task, req)
	}
}

func (p *pair) extend(t *rapid.T) {
	granted := p.drawLease(t)
	seconds := oneOf(t, "seconds", nil, new(1.0), new(3.0))
	resp, err := p.tasks.Extend(t.Context(), &pb.ExtendRequest{TaskId: granted.task.id, LeaseToken: granted.token, LeaseSeconds: seconds})
	if !requireTokenAccepted(t, err, granted.valid()) {
		return
	}

	p.model.extend(granted.task, *cmp.Or(seconds, new(0.0)))
	if left := granted.task.leaseExpiry - p.model.now; resp.Cancelled != (granted.task.finalState != "") || (!resp.Cancelled && resp.LeaseSeconds != left) {
		t.Fatalf("got {%v}, want %v s for a task that is %s", resp, left, p.model.state(granted.task))
	}
}

func (p *pair) release(t *rapid.T) {
	granted := p.drawLease(t)
	delay := oneOf(t, "delay", 0, 1.0)
	if _, err := p.tasks.Release(t.Context(), &pb.ReleaseRequest{TaskId: granted.task.id, LeaseToken: granted.token, Delay: delay}); requireTokenAccepted(t, err, granted.valid()) {
		p.model.release(granted.task, delay)
	}
}

func (p *pair) progress(t *rapid.T) {
	granted := p.drawLease(t)
	percent := oneOf(t, "percent", 10.0, 90.0)
	if _, err := p.tasks.ReportProgress(t.Context(), &pb.ProgressRequest{TaskId: granted.task.id, LeaseToken: granted.token, Percent: &percent}); requireTokenAccepted(t, err, granted.valid()) {
		granted.task.percent = percent
	}
}

func (p *pair) update(t *rapid.T) {
	task := p.drawTask(t)
	req := &pb.UpdateTaskRequest{TaskId: task.id, Delay: oneOf(t, "delay", nil, new(0.0), new(1.0))}
	if req.Delay == nil || oneOf(t, "also the priority", false, true) {
		req.Priority = new(oneOf[uint32](t, "priority", 5, 1, 10))
	}

	before := p.model.state(task)
	if _, err := p.tasks.UpdateTask(t.Context(), req); p.model.update(task, req) != (err == nil) {
		t.Fatalf("for a task that is %s: got the error %v", before, err)
	}
}

// changeMessage sends the command behind SQS's DeleteMessage (if visibilityMs is nil) or ChangeMessageVisibility. It requires
// the command to succeed if and only if want is set, and returns want.
func (p *pair) changeMessage(t *rapid.T, granted grantedLease, visibilityMs *int64, want bool) bool {
	resp := &state.SQSOutcomes{}
	command := &state.SQSChanges{Queue: "q", Changes: []*state.SQSChanges_Change{{Token: service.ParseToken(granted.token), VisibilityMs: visibilityMs}}}
	must(t, p.engine.Do(t.Context(), routing.Slot("q"), machine.OpSQSChange, command, resp))
	if (resp.Outcomes[0] == state.SQSOutcomes_DONE) != want {
		t.Fatalf("for a task that is %s: got %v, want success = %v", p.model.state(granted.task), resp.Outcomes[0], want)
	}
	return want
}

func (p *pair) deleteMessage(t *rapid.T) {
	granted := p.drawLease(t)
	task := granted.task
	p.changeMessage(t, granted, nil, true)

	switch {
	case !p.model.controls(task, granted.fence):
		return
	case task.finalState == "cancelled":
		task.leased = false
		return
	case !task.leased: // the visibility timeout has expired and already counted the attempt, so do not count it twice
		task.attemptsUsed = max(task.attemptsUsed, 1) - 1
	}

	task.payloadDropped = true
	p.model.complete(task, &pb.CompleteRequest{})
}

func (p *pair) changeVisibility(t *rapid.T) {
	granted := p.drawLease(t)
	task := granted.task
	seconds := oneOf(t, "seconds", 0, 1.0, 3.0)

	controls := p.model.controls(task, granted.fence)
	isGone := task.finalState == "completed" || task.finalState == "deleted"
	fits := seconds == 0 || (task.finalState == "" && p.model.now+seconds <= task.leaseDeadline)
	succeeds := !isGone && (!controls || !task.leased || fits)
	if !p.changeMessage(t, granted, new(int64(seconds*1000)), succeeds) || !controls {
		return
	}

	switch {
	case task.leased && seconds == 0:
		p.model.endReceive(task)
	case task.leased:
		p.model.extend(task, seconds)
	case p.model.state(task) != "scheduled":
		task.due = p.model.now + seconds
		task.retrying = true
	}
}

// manage cancels, retries or deletes a task. If the task has dependencies or dependents, it always cancels, because the
// model does not cover retrying or deleting such tasks.
func (p *pair) manage(t *rapid.T) {
	task := p.drawTask(t)
	call := p.tasks.Cancel
	apply := p.model.cancel

	if task.dependencies == nil && p.model.count(func(o *modelTask) bool { return slices.Contains(o.dependencies, task) }) == 0 {
		switch oneOf(t, "verb", "retry", "cancel", "delete") {
		case "retry":
			call = p.tasks.Retry
			apply = p.model.retry
		case "delete":
			call = p.tasks.DeleteTask
			apply = p.model.delete
		}
	}

	before := p.model.state(task)
	resp, err := call(t.Context(), &pb.TaskRequest{TaskId: task.id})
	if ok := apply(task); ok != (err == nil) || (ok && resp.State != p.model.state(task)) {
		t.Fatalf("for a task that is %s: got {%v}, %v; want %s, success = %v", before, resp, err, p.model.state(task), ok)
	}
}

// configure pauses or resumes the queue or one task type and sets its max_running. It also sets the queue's other limits.
func (p *pair) configure(t *rapid.T) {
	typ := oneOf(t, "type", "a", "")
	paused := oneOf(t, "paused", false, false, false, true)
	maxRunning := oneOf[uint32](t, "max running", 0, 1, 2)
	p.model.paused[typ], p.model.maxRunning[typ] = paused, maxRunning

	req := &pb.ConfigureRequest{Queue: "q", MaxRunning: &maxRunning}
	if typ != "" {
		req = &pb.ConfigureRequest{Queue: "q", MaxRunningByType: map[string]uint32{typ: maxRunning}}
	}

	p.model.maxPerKey, p.model.maxReceives = oneOf[uint32](t, "max per key", 0, 1, 2), oneOf[uint32](t, "max receives", 0, 2)
	req.MaxRunningPerKey = &p.model.maxPerKey
	req.Sqs = &pb.SQSSettings{MaxReceives: &p.model.maxReceives}
	_, err := p.queues.Configure(t.Context(), proto.CloneOf(req))
	must(t, err)

	call := p.queues.Resume
	if paused {
		call = p.queues.Pause
	}

	_, err = call(t.Context(), &pb.PauseRequest{Queue: "q", Type: typ})
	must(t, err)
}

func (p *pair) sleep(t *rapid.T) {
	for range oneOf(t, "ticks", 1, 2, 5) {
		time.Sleep(time.Duration(tick * float64(time.Second)))
		p.model.now += tick
		p.model.applyDueTransitions()
	}
}

func (p *pair) requireSameTask(t *rapid.T, got *pb.Task, want *modelTask) {
	t.Helper()
	if got.Priority != *want.Priority || got.Progress.GetPercent() != want.percent {
		t.Fatalf("got {%v}, want priority %d and %v percent", got, *want.Priority, want.percent)
	}

	wantState := p.model.state(want)
	attempt := want.attemptsUsed
	if wantState == "running" {
		attempt++
	}

	payload := want.Payload
	if want.payloadDropped {
		payload = nil
	}

	if !bytes.Equal(got.Payload, payload) || got.State != wantState || got.Attempt != attempt || got.Fence != want.fence || !bytes.Equal(got.Result, want.result) {
		t.Fatalf("got {%v}, want payload %s, state %s, attempt %d, fence %d, result %q", got, payload, wantState, attempt, want.fence, want.result)
	}
}

// compare checks all tasks and the queue depth against the model, and copies the IDs of new tasks into the model.
func (p *pair) compare(t *rapid.T) {
	p.model.applyDueTransitions()
	_, err := p.queues.GetQueue(t.Context(), &pb.QueueRequest{Queue: "q"}) // fires the timers that are due
	must(t, err)
	synctest.Wait() // let the outbox deliver pending follow-up tasks

	all, err := listTasks(t.Context(), p.queues, "q")
	must(t, err)
	if len(all) != len(p.model.tasks) {
		t.Fatalf("got the tasks %v, want %v", all, p.model.tasks)
	}

	depth := make(map[protoreflect.Name]uint64)
	for i, got := range all {
		p.requireSameTask(t, got, p.model.tasks[i])
		p.model.tasks[i].id = got.TaskId
		depth[protoreflect.Name(got.State)]++
	}

	req, err := p.queues.GetQueue(t.Context(), &pb.QueueRequest{Queue: "q"})
	must(t, err)

	counts := req.Depth.ProtoReflect()
	for i := range counts.Descriptor().Fields().Len() {
		if f := counts.Descriptor().Fields().Get(i); counts.Get(f).Uint() != depth[f.Name()] {
			t.Fatalf("got the depth {%v}, want %v", req.Depth, depth)
		}
	}
}
