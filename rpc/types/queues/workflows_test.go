package queues_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// flowCluster is a test cluster for cross-shard workflows and schedules. Its helpers wait for background outbox deliveries.
type flowCluster struct {
	*servetest.Cluster
	pb.TasksClient
	pb.WorkflowsClient
	pb.SchedulesClient
	t *testing.T
	// a, b and c are names in three different shards.
	a, b, c string
}

func withFlowCluster(t *testing.T, test func(f *flowCluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, queues.Type)
		defer c.Close()

		names := map[uint32]string{}
		for i := 0; len(names) < 3; i++ {
			names[c.ShardForKey(fmt.Sprint("q", i)).ID] = fmt.Sprint("q", i)
		}

		time.Sleep(2 * time.Second) // wait for the node to start its leader jobs
		test(&flowCluster{c, pb.NewTasksClient(c.Conn), pb.NewWorkflowsClient(c.Conn), pb.NewSchedulesClient(c.Conn), t, names[1], names[2], names[3]})
	})
}

// ok fails the test if a call returned an error, then waits until the cluster is idle.
func (f *flowCluster) ok(_ any, err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
	synctest.Wait()
}

func (f *flowCluster) equal(what string, got, want any) {
	f.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		f.t.Fatalf("%s: got %.500v, want %.500v", what, fmt.Sprint(got), fmt.Sprint(want))
	}
}

// wantContains checks that the printed form of got contains want.
func (f *flowCluster) wantContains(got any, want string) {
	f.t.Helper()
	if !strings.Contains(fmt.Sprint(got), want) {
		f.t.Errorf("got %v, want it to contain %q", got, want)
	}
}

func (f *flowCluster) add(t *pb.NewTask) string {
	f.t.Helper()
	resp, err := f.Enqueue(f.t.Context(), t)
	f.ok(resp, err)
	return resp.TaskId
}

func (f *flowCluster) get(id string) *pb.Task {
	f.t.Helper()
	resp, err := f.GetTask(f.t.Context(), &pb.TaskRequest{TaskId: id})
	f.ok(resp, err)
	return resp
}

// leaseAll leases all ready tasks in queue and checks that there are exactly n.
func (f *flowCluster) leaseAll(queue string, n int) []*pb.Task {
	f.t.Helper()
	resp, err := f.Lease(f.t.Context(), &pb.LeaseRequest{Queue: queue, Max: new(uint32(1000)), LeaseSeconds: new(86400.0)})
	f.ok(resp, err)
	f.equal("ready tasks in "+queue, len(resp.Tasks), n)
	return resp.Tasks
}

func (f *flowCluster) complete(t *pb.Task, result string, followUps ...*pb.NewTask) {
	f.t.Helper()
	f.ok(f.Complete(f.t.Context(), &pb.CompleteRequest{TaskId: t.TaskId, LeaseToken: t.LeaseToken, Result: []byte(result), FollowUps: followUps}))
}

// failPermanently moves a leased task to the dead state.
func (f *flowCluster) failPermanently(t *pb.Task) {
	f.t.Helper()
	f.ok(f.Fail(f.t.Context(), &pb.FailRequest{TaskId: t.TaskId, LeaseToken: t.LeaseToken, Error: "boom", Permanent: true}))
}

// member returns a workflow task that depends on the named parents.
func member(name, queue string, parents ...string) *pb.NewTask {
	return &pb.NewTask{Name: name, Queue: queue, DependsOn: parents}
}

func inGroup(t *pb.NewTask) *pb.NewTask {
	t.Group = "g"
	return t
}

// submit submits a workflow with the id f.a.
func (f *flowCluster) submit(tasks ...*pb.NewTask) *pb.Workflow {
	f.t.Helper()
	w, err := f.Submit(f.t.Context(), &pb.SubmitRequest{WorkflowId: f.a, Tasks: tasks})
	f.ok(w, err)
	return w
}

// wantStates checks the workflow with ID f.a. want has the form "WORKFLOW_STATE: TASK_STATE...".
func (f *flowCluster) wantStates(want string) {
	f.t.Helper()
	w, err := f.GetWorkflow(f.t.Context(), &pb.WorkflowRequest{WorkflowId: f.a})
	f.ok(w, err)

	got := w.State + ":"
	for _, t := range w.Tasks {
		got += " " + t.State
	}

	f.equal("workflow", got, want)
}

func TestDeadDependencyAppliesOnFailurePolicy(t *testing.T) {
	for policy, want := range map[string]string{"fail": "failed", "skip": "skipped", "continue": "ready"} {
		withFlowCluster(t, func(f *flowCluster) {
			p := member("P", f.c, "C1", "C2")
			p.OnFailure = policy
			id := f.submit(p, member("C1", f.a), member("C2", f.b)).Tasks[0].TaskId
			f.failPermanently(f.leaseAll(f.a, 1)[0])
			f.complete(f.leaseAll(f.b, 1)[0], "two")

			f.equal(policy, f.get(id).State, want)
			if policy != "continue" {
				f.wantContains(f.get(id).Error, "C1")
				return
			}

			d := f.leaseAll(f.c, 1)[0].Dependencies
			f.equal("dependencies", []string{d[0].Name, d[0].State, d[0].Error, string(d[1].Result)}, "[C1 dead boom two]")
		})
	}
}

func TestRedriveRevivesFailedDescendants(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		w := f.submit(inGroup(member("1", f.a)), member("2", f.b, "1"), inGroup(member("3", f.a, "2")))
		f.failPermanently(f.leaseAll(f.a, 1)[0])
		f.wantStates("failed: dead failed failed")

		_, err := f.Retry(f.t.Context(), &pb.TaskRequest{TaskId: w.Tasks[1].TaskId})
		f.wantContains(err, w.Tasks[0].TaskId)
		f.ok(f.Retry(f.t.Context(), &pb.TaskRequest{TaskId: w.Tasks[0].TaskId}))
		f.wantStates("running: ready waiting waiting")

		for _, queue := range []string{f.a, f.b, f.a} {
			f.complete(f.leaseAll(queue, 1)[0], "")
		}

		f.wantStates("completed: completed completed completed")
	})
}

func TestWorkflowSubmitIsIdempotent(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		x := member("x", f.b)
		y := member("y", f.c, "x")
		first := f.submit(x, y)
		x.TraceContext = map[string]string{"traceparent": "other"}
		second := f.submit(y, x)
		f.equal("existed", []bool{first.Existed, second.Existed}, "[false true]")
		f.equal("id", second.Tasks[0].TaskId, f.leaseAll(f.b, 1)[0].TaskId)
		_, err := f.Submit(f.t.Context(), &pb.SubmitRequest{WorkflowId: f.a, Tasks: []*pb.NewTask{x}})
		f.wantContains(err, "exists with other tasks")
	})
}

func TestWorkflowsThatCannotFinishAreRejected(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		for want, tasks := range map[string][]*pb.NewTask{
			"0 tasks":          nil,
			"x -> x":           {member("x", "q", "x")},
			"x -> y -> x":      {member("x", "q", "y"), member("y", "r", "x")},
			"x -> y -> z -> x": {inGroup(member("x", "q", "y")), member("y", "r", "z"), inGroup(member("z", "q"))},
			"neither a name":   {member("x", "q", "y")},
			"two tasks":        {member("x", "q"), member("x", "r")},
			"on_failure":       {{Name: "x", Queue: "q", OnFailure: "ignore"}},
		} {
			_, err := f.Submit(f.t.Context(), &pb.SubmitRequest{WorkflowId: "w", Tasks: tasks})
			f.wantContains(err, want)
		}

		f.leaseAll("q", 0)
	})
}

func TestWorkflowTasksStartOnlyAfterAllAreCreated(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		for _, queue := range []string{f.b, f.c} {
			f.ok(pb.NewQueuesClient(f.Conn).Configure(f.t.Context(), &pb.ConfigureRequest{Queue: queue, Retention: new(0.0)}))
		}

		f.ShardForKey(f.c).Leaderless.Store(true)
		_, err := f.Submit(f.t.Context(), &pb.SubmitRequest{WorkflowId: f.a, Tasks: []*pb.NewTask{member("x", f.b), member("y", f.c, "x")}})
		f.wantContains(err, "repeat it")
		f.leaseAll(f.b, 0)
		f.ShardForKey(f.c).Leaderless.Store(false)
		time.Sleep(time.Minute)
		f.complete(f.leaseAll(f.b, 1)[0], "kept")
		time.Sleep(time.Minute)

		y := f.leaseAll(f.c, 1)[0]
		f.equal("result of a deleted parent", string(y.Dependencies[0].Result), "kept")
		f.complete(y, "")
		time.Sleep(time.Minute)
		f.wantStates("completed: completed completed")
	})
}

func TestTwoWorkflowsDoNotBlockEachOthersGroups(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		f.ShardForKey(f.b).Leaderless.Store(true)
		_, err := f.Submit(f.t.Context(), &pb.SubmitRequest{WorkflowId: f.c, Tasks: []*pb.NewTask{inGroup(member("x", f.b)), inGroup(member("y", f.c, "x"))}})
		f.wantContains(err, "repeat it")
		time.Sleep(time.Second) // the next attempt to deliver x hangs, so the second workflow overtakes it
		f.ShardForKey(f.b).Leaderless.Store(false)
		f.submit(inGroup(member("x", f.c)), inGroup(member("y", f.b, "x")))
		time.Sleep(time.Minute)

		for _, queue := range []string{f.c, f.b, f.b, f.c} {
			f.complete(f.leaseAll(queue, 1)[0], "")
		}
	})
}

func TestCancellingWorkflowStartsNoTask(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		cleanup := member("z", f.c, "y")
		cleanup.OnFailure = "continue"
		f.submit(member("x", f.a), member("y", f.b, "x"), cleanup)
		f.complete(f.leaseAll(f.a, 1)[0], "")
		f.leaseAll(f.b, 1)
		f.ShardForKey(f.c).FailNext(servetest.Rejected) // z learns that y was cancelled before its own cancellation arrives
		f.ok(f.CancelWorkflow(f.t.Context(), &pb.WorkflowRequest{WorkflowId: f.a}))
		f.wantStates("cancelled: completed cancelled cancelled")
		z := f.get(f.submit(member("x", f.a), member("y", f.b, "x"), cleanup).Tasks[2].TaskId)
		f.equal("z was ready", slices.ContainsFunc(z.Timeline, func(e *pb.Transition) bool { return e.State == "ready" }), false)
	})
}

func TestWorkflowTaskWhoseUniqueKeyIsTakenIsCancelled(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		holder := f.add(&pb.NewTask{Queue: f.b, UniqueKey: "k"})
		id := f.submit(&pb.NewTask{Name: "x", Queue: f.b, UniqueKey: "k"}, member("y", f.c, "x")).Tasks[0].TaskId
		f.wantStates("failed: cancelled failed")
		f.wantContains(f.get(id).Error, holder)

		_, err := f.Retry(f.t.Context(), &pb.TaskRequest{TaskId: id})
		f.wantContains(err, holder)
		f.complete(f.leaseAll(f.b, 1)[0], "")
		f.ok(f.Retry(f.t.Context(), &pb.TaskRequest{TaskId: id}))
		f.wantStates("running: ready waiting")
	})
}

func TestDeletedAndUnknownDependenciesFollowTheirPolicies(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		for _, queue := range []string{f.a, f.b} {
			parent := f.add(&pb.NewTask{Queue: f.a})
			child := f.add(&pb.NewTask{Queue: queue, DependsOn: []string{parent}, OnFailure: "skip"})
			f.ok(f.DeleteTask(f.t.Context(), &pb.TaskRequest{TaskId: parent}))
			f.equal("child of a task that was deleted later", f.get(child).State, "skipped")

			for policy, want := range map[string]string{"": "failed", "skip": "skipped", "continue": "ready"} {
				got := f.get(f.add(&pb.NewTask{Queue: queue, DependsOn: []string{parent}, OnUnknown: policy}))
				f.equal("on_unknown "+policy, got.State+" "+got.Dependencies[0].State, want+" unknown")
			}
		}
	})
}

func TestDependencyOnFutureTaskIDCannotCreateCycle(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		next := func(queue string) string {
			id, _ := pb.ParseID(f.add(&pb.NewTask{Queue: queue}))
			return (id + 1<<16).String()
		}

		f.equal("task that depends on itself", f.get(f.add(member("", f.a, next(f.a)))).State, "failed")
		guess := next(f.b)
		f.ShardForKey(f.b).Leaderless.Store(true) // delay x's subscription to its parent until the guessed id exists

		x := f.add(member("", f.a, guess))
		f.ShardForKey(f.b).Leaderless.Store(false)
		f.equal("guessed id", f.add(member("", f.b, x)), guess)
		time.Sleep(time.Minute)
		f.equal("states", f.get(x).State+" "+f.get(guess).State, "failed failed")
	})
}

func TestRepeatedFrameEnqueuesDependentTaskOnce(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		request, err := member("", f.b, f.add(&pb.NewTask{Queue: f.a})).MarshalVT()
		f.ok(request, err)

		for range 2 {
			responses := f.Frames(&corepb.PackedFrame{
				Client: []byte("0123456789abcdef"), Shard: f.ShardForKey(f.b).ID, Seq: 1, DeadlineMs: int64(servetest.Now()) + 5000,
				Ops: servetest.Packed(&corepb.Op{Type: pb.TypeID, Method: pb.FrameEnqueue, Request: request}),
			})
			f.wantContains(responses, "waiting")
		}

		f.complete(f.leaseAll(f.a, 1)[0], "")
		f.leaseAll(f.b, 1)
	})
}

// sweepAfter lets time pass, and purges the tasks whose retention has ended until no message about that is in flight.
func (f *flowCluster) sweepAfter(d time.Duration) {
	time.Sleep(d)
	for range 4 {
		for _, shard := range f.Shards {
			shard.SweepUntil(servetest.Now())
		}
		time.Sleep(time.Second)
	}
}

func (f *flowCluster) exists(id string) bool {
	_, err := f.GetTask(f.t.Context(), &pb.TaskRequest{TaskId: id})
	return err == nil
}

// endedChain returns a parent that has ended in the given state, in a queue that keeps tasks for a second at most, and its
// descendants, one for each policy.
func (f *flowCluster) endedChain(end string, policies ...string) (ids []string) {
	for _, queue := range []string{f.a, f.b} {
		f.ok(pb.NewQueuesClient(f.Conn).Configure(f.t.Context(), &pb.ConfigureRequest{Queue: queue, Retention: new(0.0)}))
	}
	f.ok(pb.NewQueuesClient(f.Conn).Configure(f.t.Context(), &pb.ConfigureRequest{Queue: f.a, DeadRetention: new(1.0)}))

	ids = []string{f.add(&pb.NewTask{Queue: f.a, ExpiresIn: new(1.0)})}
	for i, policy := range policies {
		ids = append(ids, f.add(&pb.NewTask{Queue: f.b, DependsOn: ids[i : i+1], OnFailure: policy}))
	}

	switch end {
	case "cancelled":
		f.ok(f.Cancel(f.t.Context(), &pb.TaskRequest{TaskId: ids[0]}))
	case "dead":
		f.failPermanently(f.leaseAll(f.a, 1)[0])
	}

	f.sweepAfter(time.Second)
	f.sweepAfter(time.Minute)
	return ids
}

func TestFailedTaskKeepsItsDependenciesRetryable(t *testing.T) {
	for end, policies := range map[string][]string{"expired": {"fail"}, "cancelled": {"skip", "fail"}, "dead": {"fail"}} {
		withFlowCluster(t, func(f *flowCluster) {
			ids := f.endedChain(end, policies...)
			f.equal("state of the parent", f.get(ids[0]).State, end)

			f.ok(f.Retry(f.t.Context(), &pb.TaskRequest{TaskId: ids[0]}))
			f.complete(f.leaseAll(f.a, 1)[0], "")
			for range policies {
				f.complete(f.leaseAll(f.b, 1)[0], "")
			}

			f.sweepAfter(time.Second)
			f.equal("some task is left", slices.ContainsFunc(ids, f.exists), false)
		})
	}
}

func TestDependencyIsPurgedOnceNoFailedTaskNeedsIt(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		f.equal("a skipped task or its parent is left", slices.ContainsFunc(f.endedChain("expired", "skip"), f.exists), false)

		for _, end := range []string{"POST /cancel", "DELETE "} {
			ids := f.endedChain("expired", "skip", "fail")
			method, suffix, _ := strings.Cut(end, " ")
			status, _ := f.REST(method, "/api/v1/tasks/"+ids[2]+suffix, "")
			f.equal("status", status, 200)

			f.sweepAfter(time.Second)
			f.equal("some task is left after "+end, slices.ContainsFunc(ids, f.exists), false)
		}
	})
}

func TestFanOutAndFanInPassLargeResults(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		const n = 70
		large := strings.Repeat("x", 200_000)

		tasks := []*pb.NewTask{member("join", f.c), member("split", f.a)}
		for i := range n {
			tasks = append(tasks, member(fmt.Sprint("part", i), f.b, "split"))
			tasks[0].DependsOn = append(tasks[0].DependsOn, fmt.Sprint("part", i))
		}

		f.submit(tasks...)
		f.complete(f.leaseAll(f.a, 1)[0], "")

		for i, part := range f.leaseAll(f.b, n) {
			f.leaseAll(f.c, 0)
			f.complete(part, large[:len(large)>>i])
		}

		join := f.leaseAll(f.c, 1)[0]
		f.equal("omitted", []bool{join.Dependencies[0].ResultOmitted, join.Dependencies[1].ResultOmitted}, "[false true]")
		d, err := f.GetDependency(f.t.Context(), &pb.DependencyRequest{TaskId: join.TaskId, DependencyId: join.Dependencies[1].TaskId})
		f.ok(d, err)
		f.equal("bytes of the omitted result", bytes.Count(d.Result, []byte("x")), 100_000)
	})
}

func TestFollowUpsAreEnqueuedOnceAndInOrder(t *testing.T) {
	for _, fault := range []servetest.Fault{servetest.Rejected, servetest.Lost, servetest.ResponseLost} {
		withFlowCluster(t, func(f *flowCluster) {
			id := f.add(&pb.NewTask{Queue: f.a, UniqueKey: "k"})
			followUps := []*pb.NewTask{{UniqueKey: "k", DependsOn: []string{id}}, {UniqueKey: "k"}}
			for i := range 200 {
				followUps = append(followUps, &pb.NewTask{Queue: f.b, Payload: fmt.Append(nil, i)})
			}

			task := f.leaseAll(f.a, 1)[0]
			f.ShardForKey(f.b).FailNext(fault)
			f.complete(task, "done", followUps...)
			f.complete(task, "done", followUps...)
			time.Sleep(time.Second)
			f.equal("result", string(f.leaseAll(f.a, 1)[0].Dependencies[0].Result), "done")

			for i, got := range f.leaseAll(f.b, 200) {
				f.equal("payload", string(got.Payload), i)
			}
		})
	}
}

func TestLeaderlessShardDoesNotDelayDeliveriesToOtherShards(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		var followUps []*pb.NewTask
		for i := 0; len(followUps) < 200; i++ {
			if queue := fmt.Sprint("down", i); f.ShardForKey(queue) == f.ShardForKey(f.b) {
				followUps = append(followUps, &pb.NewTask{Queue: queue})
			}
		}

		f.add(&pb.NewTask{Queue: f.a})
		f.ShardForKey(f.b).Leaderless.Store(true)
		f.complete(f.leaseAll(f.a, 1)[0], "", append(followUps, &pb.NewTask{Queue: f.c})...)
		f.equal("deliveries to the shard without a leader", f.ShardForKey(f.b).CommandCount(outbox.OpDeliver), 0)
		f.leaseAll(f.c, 1)
	})
}

func TestRetryIsRejectedInCancelledWorkflow(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		ctx := f.t.Context()
		w := f.submit(member("charge", f.b), member("ship", f.c, "charge"))
		f.failPermanently(f.leaseAll(f.b, 1)[0])
		f.ok(f.CancelWorkflow(ctx, &pb.WorkflowRequest{WorkflowId: f.a}))

		for _, task := range w.Tasks {
			_, err := f.Retry(ctx, &pb.TaskRequest{TaskId: task.TaskId})
			f.wantContains(err, "its workflow was cancelled")
		}

		job, err := pb.NewQueuesClient(f.Conn).Redrive(ctx, &pb.JobRequest{Queue: f.b})
		f.ok(job, err)
		f.equal("changed, rejected", []any{job.Changed, job.Refused}, "[0 1]")
		f.wantStates("cancelled: dead failed")
	})
}

func TestDependentTaskWaitsUntilCancelledParentReleasesLease(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		id := f.add(&pb.NewTask{Queue: f.a})
		running := f.leaseAll(f.a, 1)[0]
		f.add(&pb.NewTask{Queue: f.b, DependsOn: []string{id}, OnFailure: "continue"})
		f.ok(f.Cancel(f.t.Context(), &pb.TaskRequest{TaskId: id}))
		f.add(&pb.NewTask{Queue: f.b, DependsOn: []string{id}, OnFailure: "continue"})
		f.leaseAll(f.b, 0)
		f.ok(f.Release(f.t.Context(), &pb.ReleaseRequest{TaskId: id, LeaseToken: running.LeaseToken}))
		f.leaseAll(f.b, 2)
	})
}

func TestSkippedTasksStayWhileTheirDependencyCanBeRetried(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		ctx := f.t.Context()
		skipped := member("y", f.c, "x")
		skipped.OnFailure = "skip"
		f.ok(pb.NewQueuesClient(f.Conn).Configure(ctx, &pb.ConfigureRequest{Queue: f.c, Retention: new(1.0)}))

		w := f.submit(member("x", f.b), skipped)
		parent := &pb.TaskRequest{TaskId: w.Tasks[0].TaskId}
		child := &pb.TaskRequest{TaskId: w.Tasks[1].TaskId}
		f.failPermanently(f.leaseAll(f.b, 1)[0])
		time.Sleep(time.Minute)
		f.ok(f.Retry(ctx, parent))
		f.wantStates("running: ready waiting")
		f.failPermanently(f.leaseAll(f.b, 1)[0])
		f.ok(f.DeleteTask(ctx, parent))
		time.Sleep(time.Minute)
		_, err := f.GetTask(ctx, child)
		f.wantContains(err, "not found")
	})
}
