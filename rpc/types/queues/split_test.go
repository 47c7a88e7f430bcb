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

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// separate splits the shard of a name, which goes to the new shard.
func (n testNode) separate(name string) uint32 { return n.SplitAt(n.Of(name).ID, routing.Slot(name)) }

// neighbor returns a name in the shard of q that stays there when q is separated.
func (n testNode) neighbor() string {
	for i := 0; ; i++ {
		if name := fmt.Sprint("r", i); n.Of(name) == n.Of("q") && routing.Slot(name) < routing.Slot("q") {
			return name
		}
	}
}

// atEachStep runs a test once for each of its commands and queries, and separates q from its neighbor before that one.
func atEachStep(t *testing.T, test func(t *testing.T, n testNode, neighbor string)) {
	for step, reached := 1, true; reached; step++ {
		withNode(t, func(t *testing.T, n testNode) {
			fired := n.BeforeStep(step, func(uint32) { n.separate("q") })
			t.Log("split before step", step)
			test(t, n, n.neighbor())
			reached = fired()
		})
	}
}

func TestABatchIsEnqueuedOnceAcrossASplit(t *testing.T) {
	atEachStep(t, func(t *testing.T, n testNode, _ string) {
		var responses [2]string
		for i := range responses {
			responses[i] = fmt.Sprint(n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{}`+strings.Repeat(",{}", chunkTasks)+`]}`, serve.HeaderIdempotency, "a"))
		}
		same(t, "the retry has the same response", responses[1] == responses[0], true)
		same(t, "tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(1000))})), chunkTasks+1)
	})
}

func TestARepeatedLeaseReturnsItsTasksAcrossASplit(t *testing.T) {
	atEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		n.limitTo3PerMinute("token_bucket")
		n.put("q", `{"payload":7}`)
		q := &pb.LeaseRequest{Queues: []string{neighbor, "q"}, Max: new(uint32(5))}
		first := n.lease(q, serve.HeaderIdempotency, "q") // the key moves, too
		same(t, "tasks", len(first), 1)
		same(t, "payload", string(first[0].Payload), "7")
		n.put("q", "")
		n.put(neighbor, "")
		same(t, "tasks of the retry", fmt.Sprint(n.lease(q, serve.HeaderIdempotency, "q")), fmt.Sprint(first))
		n.report(200, "extend", first[0])
		n.report(200, "complete", first[0])
		same(t, "other tasks", len(n.lease(q)), 2)
	})
}

func TestARepeatedFrameLeasesOnceAcrossASplit(t *testing.T) {
	for _, limited := range []bool{false, true} {
		atEachStep(t, func(t *testing.T, n testNode, neighbor string) {
			if limited {
				n.limitTo3PerMinute("token_bucket")
			}

			n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{}]}`)
			var responses [2]pb.LeaseResponse
			for i := range responses {
				r := n.frameTo(n.Of(neighbor).ID, 1, pb.FrameLease, &pb.LeaseRequest{Queue: "q", Max: new(uint32(2))}, 1)[0]
				same(t, "error", r.Message, "")
				same(t, "error", proto.UnmarshalOptions{Merge: true}.Unmarshal(r.Response, &responses[i]), nil)
			}

			same(t, "tasks", len(responses[0].Tasks), 2)
			same(t, "second response", responses[1].String(), responses[0].String())
			same(t, "other tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(5))})), 1)
		})
	}
}

func TestAWorkflowRunsOnceAcrossASplit(t *testing.T) {
	atEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		client := pb.NewWorkflowsClient(n.Conn)
		_, err := client.Submit(t.Context(), &pb.SubmitRequest{WorkflowId: "q", Tasks: []*pb.NewTask{
			{Name: "a", Queue: "q"}, {Name: "b", Queue: neighbor, DependsOn: []string{"a"}}, {Name: "c", Queue: "q", DependsOn: []string{"b"}},
		}})
		same(t, "error", err, nil)

		for _, queue := range []string{"q", neighbor, "q"} {
			tasks := n.lease(&pb.LeaseRequest{Queues: []string{"q", neighbor}, Max: new(uint32(5)), WaitSeconds: 1})
			same(t, "tasks", len(tasks), 1)
			same(t, "queue", tasks[0].Queue, queue)
			n.report(200, "complete", tasks[0])
		}

		w, err := client.GetWorkflow(t.Context(), &pb.WorkflowRequest{WorkflowId: "q"})
		same(t, "error", err, nil)
		same(t, "state", w.State, "completed")
	})
}

func TestParentsInBothHalvesAreFound(t *testing.T) {
	atEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		same(t, "state", n.send(200, "POST queues/child/tasks", fmt.Sprintf(`{"depends_on":[%q,%q]}`, n.put("q", ""), n.put(neighbor, "")))["state"], "waiting")
	})
}

func (n testNode) everyMinute(name string) {
	_, err := pb.NewSchedulesClient(n.Conn).PutSchedule(n.t.Context(), &pb.PutScheduleRequest{Name: name, Queue: name, Cron: "* * * * *"})
	same(n.t, "error", err, nil)
}

func TestSchedulesAndListsAreCompleteAcrossASplit(t *testing.T) {
	atEachStep(t, func(t *testing.T, n testNode, neighbor string) {
		n.everyMinute("q")
		n.everyMinute(neighbor)
		time.Sleep(121 * time.Second)

		for _, list := range []string{"queues", "schedules"} {
			same(t, list, len(n.send(200, "GET "+list, "")[list].([]any)), 2)
		}

		same(t, "tasks", len(n.lease(&pb.LeaseRequest{Queues: []string{"q", neighbor}, Max: new(uint32(10))})), 4)
		synctest.Wait()
		same(t, "series of ready tasks", strings.Count(n.get("/metrics"), `state="ready"}`), 2)
	})
}

func TestTheParentsLeaderDropsTheSchedulesOfTheChild(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.everyMinute("q")
		synctest.Wait()
		child := n.Shard(n.separate("q"))
		child.Depose()
		time.Sleep(2 * time.Minute)
		same(t, "commands that fire", child.Done(schedules.OpFire), 0)
	})
}

func TestWorkersThatWaitAtTheParentGetTasksOfBothHalves(t *testing.T) {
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
		n.separate("q")

		for i, name := range names {
			n.put(name, "")
			time.Sleep(60 * time.Millisecond)
			same(t, "leased tasks", leased.Load(), int64(i+1))
			n.SplitAll()
		}

		same(t, "wait of the worker without a task", <-idle, 20*time.Second)
	})
}

// laggingNode has replicas that repeat their first local response.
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

func TestLeasedTasksAreNotReadFromAReplicaThatLacksTheLease(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		table, err := serve.Open(serve.Env{Node: laggingNode{n.Cluster, new([]fsm.Result)}, Log: slog.New(slog.DiscardHandler)}, Type)
		same(t, "error", err, nil)
		defer table.Close()

		n.put("q", "")
		for range 2 {
			r, err := EngineOf(serve.Local{Table: table}).Lease(t.Context(), &pb.LeaseRequest{Queue: "q"})
			same(t, "error", err, nil)
			same(t, "tasks", len(r.Tasks), 1)
			n.report(200, "release", r.Tasks[0])
		}
	})
}
