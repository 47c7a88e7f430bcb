package queues

import (
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// splitOff splits the shard that holds name so that name moves to the new shard, and returns that shard's ID.
func (n testNode) splitOff(name string) uint32 {
	return n.SplitAt(n.ShardForKey(name).ID, routing.Slot(name))
}

// neighbor returns a name that shares a shard with "q" and stays in that shard after splitOff("q").
func (n testNode) neighbor() string {
	for i := 0; ; i++ {
		if name := fmt.Sprint("r", i); n.ShardForKey(name) == n.ShardForKey("q") && routing.Slot(name) < routing.Slot("q") {
			return name
		}
	}
}

// withSplitAtEachStep runs test repeatedly. In the i-th run, the shard is split between "q" and its neighbor just before the test's i-th
// command or query.
func withSplitAtEachStep(t *testing.T, test func(t *testing.T, n testNode, neighbor string)) {
	for step, reached := 1, true; reached; step++ {
		withNode(t, func(t *testing.T, n testNode) {
			fired := n.BeforeStep(step, func(uint32) { n.splitOff("q") })
			t.Log("split before step", step)
			test(t, n, n.neighbor())
			reached = fired()
		})
	}
}

func TestBatchIsEnqueuedOnceAcrossSplit(t *testing.T) {
	withSplitAtEachStep(t, func(t *testing.T, n testNode, _ string) {
		var responses [2]string
		for i := range responses {
			responses[i] = fmt.Sprint(n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{}`+strings.Repeat(",{}", chunkTasks)+`]}`, options.HeaderKey, "a"))
		}
		wantEqual(t, "the retry has the same response", responses[1] == responses[0], true)
		wantEqual(t, "tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(1000))})), chunkTasks+1)
	})
}

func TestRepeatedLeaseReturnsItsTasksAcrossSplit(t *testing.T) {
	withSplitAtEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		n.limitTo3PerMinute("token_bucket")
		n.mustEnqueue("q", `{"payload":7}`)
		req := &pb.LeaseRequest{Queues: []string{neighbor, "q"}, Max: new(uint32(5))}
		first := n.lease(req, options.HeaderKey, "q") // the idempotency key "q" moves to the new shard with the queue
		wantEqual(t, "tasks", len(first), 1)
		wantEqual(t, "payload", string(first[0].Payload), "7")
		n.mustEnqueue("q", "")
		n.mustEnqueue(neighbor, "")
		wantEqual(t, "tasks of the retry", fmt.Sprint(n.lease(req, options.HeaderKey, "q")), fmt.Sprint(first))
		n.report(200, "extend", first[0])
		n.report(200, "complete", first[0])
		wantEqual(t, "other tasks", len(n.lease(req)), 2)
	})
}

func TestRepeatedFrameLeasesOnceAcrossSplit(t *testing.T) {
	for _, limited := range []bool{false, true} {
		withSplitAtEachStep(t, func(t *testing.T, n testNode, neighbor string) {
			if limited {
				n.limitTo3PerMinute("token_bucket")
			}

			n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{}]}`)
			var responses [2]pb.LeaseResponse
			for i := range responses {
				r := n.frameTo(n.ShardForKey(neighbor).ID, 1, pb.FrameLease, &pb.LeaseRequest{Queue: "q", Max: new(uint32(2))}, 1)[0]
				wantEqual(t, "error", r.Message, "")
				wantEqual(t, "error", proto.UnmarshalOptions{Merge: true}.Unmarshal(r.Response, &responses[i]), nil)
			}

			wantEqual(t, "tasks", len(responses[0].Tasks), 2)
			wantEqual(t, "second response", responses[1].String(), responses[0].String())
			wantEqual(t, "other tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(5))})), 1)
		})
	}
}

func TestWorkflowRunsOnceAcrossSplit(t *testing.T) {
	withSplitAtEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		client := pb.NewWorkflowsClient(n.Conn)
		_, err := client.Submit(t.Context(), &pb.SubmitRequest{WorkflowId: "q", Tasks: []*pb.NewTask{
			{Name: "a", Queue: "q"}, {Name: "b", Queue: neighbor, DependsOn: []string{"a"}}, {Name: "c", Queue: "q", DependsOn: []string{"b"}},
		}})
		wantEqual(t, "error", err, nil)

		for _, queue := range []string{"q", neighbor, "q"} {
			tasks := n.lease(&pb.LeaseRequest{Queues: []string{"q", neighbor}, Max: new(uint32(5)), WaitSeconds: 1})
			wantEqual(t, "tasks", len(tasks), 1)
			wantEqual(t, "queue", tasks[0].Queue, queue)
			n.report(200, "complete", tasks[0])
		}

		w, err := client.GetWorkflow(t.Context(), &pb.WorkflowRequest{WorkflowId: "q"})
		wantEqual(t, "error", err, nil)
		wantEqual(t, "state", w.State, "completed")
	})
}

func TestDependenciesResolveAcrossSplit(t *testing.T) {
	withSplitAtEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		wantEqual(t, "state", n.send(200, "POST queues/child/tasks", fmt.Sprintf(`{"depends_on":[%q,%q]}`, n.mustEnqueue("q", ""), n.mustEnqueue(neighbor, "")))["state"], "waiting")
	})
}

func (n testNode) scheduleEveryMinute(name string) {
	_, err := pb.NewSchedulesClient(n.Conn).PutSchedule(n.t.Context(), &pb.PutScheduleRequest{Name: name, Queue: name, Cron: "* * * * *"})
	wantEqual(n.t, "error", err, nil)
}

func TestSchedulesAndListsAreCompleteAcrossSplit(t *testing.T) {
	withSplitAtEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		n.scheduleEveryMinute("q")
		n.scheduleEveryMinute(neighbor)
		time.Sleep(121 * time.Second)

		for _, list := range []string{"queues", "schedules"} {
			wantEqual(t, list, len(n.send(200, "GET "+list, "")[list].([]any)), 2)
		}

		wantEqual(t, "tasks", len(n.lease(&pb.LeaseRequest{Queues: []string{"q", neighbor}, Max: new(uint32(10))})), 4)
		synctest.Wait()
		wantEqual(t, "series of ready tasks", strings.Count(n.get("/metrics"), `state="ready"}`), 2)
	})
}

func TestParentShardStopsFiringMovedSchedulesAfterSplit(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.scheduleEveryMinute("q")
		synctest.Wait()
		child := n.Shard(n.splitOff("q"))
		child.StepDown()
		time.Sleep(2 * time.Minute)
		wantEqual(t, "commands that fire", child.CommandCount(schedules.OpFire), 0)
	})
}

func TestLongPollsReceiveTasksFromBothShardsAfterSplit(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		names := []string{"q", n.neighbor()}
		var leased atomic.Int64
		idle := make(chan time.Duration, 1)
		for range 3 {
			go func() {
				begin := time.Now()
				if len(n.lease(&pb.LeaseRequest{Queues: names, WaitSeconds: 20})) == 0 {
					idle <- time.Since(begin)
				}
				leased.Add(1)
			}()
		}

		time.Sleep(time.Second)
		n.splitOff("q")

		for i, name := range names {
			n.mustEnqueue(name, "")
			time.Sleep(60 * time.Millisecond)
			wantEqual(t, "leased tasks", leased.Load(), int64(i+1))
			n.SplitAll()
		}

		wantEqual(t, "wait of the worker without a task", <-idle, 20*time.Second)
	})
}

// laggingNode simulates lagging replicas: every local read returns the result of the first one.
type laggingNode struct {
	serve.Node
	first *[]fsm.Result
}

type laggingReplica struct {
	serve.Replica
	first *[]fsm.Result
}

func (n laggingNode) Replica(shard uint32) (serve.Replica, bool) {
	r, ok := n.Node.Replica(shard)
	return laggingReplica{r, n.first}, ok
}

func (r laggingReplica) ReadLocal(calls []fsm.Call) (_ []fsm.Result, _ fsm.Applied, err error) {
	if *r.first == nil {
		*r.first, _, err = r.Replica.ReadLocal(calls)
	}
	return *r.first, r.Applied(), err
}

func TestLeasedTasksAreNotReadFromLaggingReplica(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		table, err := serve.Open(serve.Env{Node: laggingNode{n.Cluster, new([]fsm.Result)}, Log: slog.New(slog.DiscardHandler)}, Type)
		wantEqual(t, "error", err, nil)
		defer table.Close()

		n.mustEnqueue("q", "")
		for range 2 {
			resp, err := EngineOf(serve.Local{Table: table}).Lease(t.Context(), &pb.LeaseRequest{Queue: "q"})
			wantEqual(t, "error", err, nil)
			wantEqual(t, "tasks", len(resp.Tasks), 1)
			n.report(200, "release", resp.Tasks[0])
		}
	})
}
