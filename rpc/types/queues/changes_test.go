package queues

import (
	"fmt"
	"slices"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func (n testNode) complete(t *pb.Task, result string) {
	n.t.Helper()
	n.send(200, "POST tasks/"+t.TaskId+"/complete", fmt.Sprintf(`{"lease_token": %q, "result": %s}`, t.LeaseToken, result))
}

func TestListsAndJobsSelectByFairnessKeyOnceAllNodesCan(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{"fairness_key":"a"},{"fairness_key":"b"},{"fairness_key":"b"},{}]}`)
		wantEqual(t, "largest keys", fmt.Sprint(n.send(200, "GET queues/q", "")["largest_fairness_keys"]),
			"[map[fairness_key:b ready:2 running:0] map[fairness_key:a ready:1 running:0]]")

		list := n.send(200, "GET queues/q/tasks?fairness_key=b", "")
		wantEqual(t, "tasks and total", fmt.Sprint(len(list["tasks"].([]any)), list["total"]), "2 <nil>")
		n.send(400, "POST queues/q/jobs", `{"action":"delete","state":"ready","fairness_key":""}`)
		wantEqual(t, "deleted tasks", n.send(200, "POST queues/q/jobs", `{"action":"delete","fairness_key":"b"}`)["changed"], 2.0)

		mixed := *n.Topology()
		mixed.Nodes = append(slices.Clone(mixed.Nodes), catalog.Node{ID: "old", Level: fsm.MessagesLevel - 1})
		n.SetTopology(&mixed)
		n.send(503, "GET queues/q/tasks?fairness_key=a", "")
		n.send(503, "POST queues/q/jobs", `{"action":"delete","fairness_key":"a"}`)
	})
}

func TestSmallFairnessKeyIsNotStarvedByLargeBacklog(t *testing.T) {
	testenv.Slow(t)
	withNode(t, func(t *testing.T, n testNode) {
		for range 10 {
			batch := &pb.EnqueueBatchRequest{Queue: "q", Tasks: slices.Repeat([]*pb.NewTask{{FairnessKey: "large"}}, 10_000)}
			resp, err := n.EnqueueBatch(t.Context(), batch)
			wantEqual(t, "enqueued", fmt.Sprint(resp.GetEnqueued(), err), "10000 <nil>")
		}

		id := n.mustEnqueue("q", `{"fairness_key": "small"}`)
		wantEqual(t, "the second task", n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(2))})[1].TaskId, id)
	})
}

func TestDebounceKeepsLastPayloadAndReenqueuesWhileRunning(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		debounce := func(payload int) map[string]any {
			return n.send(200, "POST queues/q/tasks", fmt.Sprintf(`{"unique_key": "doc", "replace": true, "delay": 10, "payload": %d}`, payload))
		}
		id := debounce(1)["task_id"].(string)
		time.Sleep(9 * time.Second)
		wantEqual(t, "the second response", fmt.Sprint(debounce(2)), "map[replaced:true state:scheduled task_id:"+id+"]")
		time.Sleep(9 * time.Second)
		n.wantLeased()
		time.Sleep(time.Second)
		running := n.wantLeased(id)[0]
		wantEqual(t, "payload", string(running.Payload), "2")

		next := debounce(3)["task_id"].(string)
		time.Sleep(10 * time.Second)
		n.wantLeased() // the two runs must not overlap
		n.report(200, "complete", running)
		wantEqual(t, "payload of the next task", string(n.wantLeased(next)[0].Payload), "3")
	})
}

func TestInvalidOrConflictingOptionsAreRejected(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		id := n.mustEnqueue("q", `{"unique_key": "k", "expires_in": 60}`)
		n.send(400, "POST queues/q/tasks", `{"replace": true}`)
		n.send(409, "POST queues/q/tasks", `{"replace": true, "unique_key": "k", "type": "other"}`)
		n.send(400, "POST queues/q/tasks", `{"attributes": {"n": {"type": "Number", "value": "x"}}}`)

		for _, name := range []string{"AWS.SenderId", "amazon.x", "holdfast.type", "a b"} {
			n.send(400, "POST queues/q/tasks", fmt.Sprintf(`{"attributes": {%q: {"value": "x"}}}`, name))
		}

		n.send(400, "POST workflows", `{"workflow_id": "w", "tasks": [{"name": "a", "queue": "q", "unique_key": "k", "replace": true}]}`)
		n.send(400, "PATCH tasks/"+id, `{}`)
		n.send(409, "PATCH tasks/"+id, `{"delay": 60}`)
		n.send(400, "GET workflows?state=dead", "")
		n.send(400, "PATCH queues/q", `{"sqs": {"max_receives": 3, "dead_letter_queue": "missing"}}`)
	})
}

func TestAwaitTaskReturnsOnTimeoutOrCompletion(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		id := n.mustEnqueue("q", `{}`)
		began := time.Now()
		wantEqual(t, "state after the wait", n.send(200, "GET tasks/"+id+"/wait?wait_seconds=5", "")["state"], "ready")
		wantEqual(t, "time of the wait", time.Since(began), 5*time.Second)

		task := n.wantLeased(id)[0]
		n.send(200, "POST tasks/"+id+"/progress", fmt.Sprintf(`{"lease_token": %q, "percent": 40, "note": "page 2"}`, task.LeaseToken))
		n.send(200, "POST tasks/"+id+"/progress", fmt.Sprintf(`{"lease_token": %q, "note": "page 3"}`, task.LeaseToken))
		progress := n.send(200, "GET tasks/"+id, "")["progress"].(map[string]any)
		wantEqual(t, "progress", fmt.Sprint(progress["percent"], " ", progress["note"]), "40 page 3")
		time.AfterFunc(time.Second, func() { n.complete(task, "42") })
		began = time.Now()
		wantEqual(t, "result", fmt.Sprint(n.send(200, "GET tasks/"+id+"/wait", "")["result"]), "42")
		if late := time.Since(began) - time.Second; late > 100*time.Millisecond {
			t.Errorf("the response came %v after the task completed, want at most 100ms", late)
		}
	})
}

func TestAwaitTaskSurvivesSplit(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		id := n.mustEnqueue("q", `{}`)
		task := n.wantLeased(id)[0]
		time.AfterFunc(time.Second, n.SplitAll)
		time.AfterFunc(2*time.Second, func() { n.complete(task, "1") })

		began := time.Now()
		wantEqual(t, "state", n.send(200, "GET tasks/"+id+"/wait", "")["state"], "completed")
		wantEqual(t, "responded soon", time.Since(began) < 3*time.Second, true)
	})
}

func TestListWorkflowsPaginatesWithoutDuplicates(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		var want []string
		for i := range 20 {
			want = append(want, fmt.Sprintf("w%02d", i))
			n.send(200, "POST workflows", fmt.Sprintf(`{"workflow_id": %q, "tasks": [{"name": "a", "queue": "q"}]}`, want[i]))
		}

		n.send(200, "POST workflows/w07/cancel", "")
		time.Sleep(time.Second)

		list := func(query string) (ids []string) {
			for token, first := "", true; first || token != ""; first = false {
				page := n.send(200, "GET workflows?page_size=3&page_token="+token+query, "")
				for _, w := range page["workflows"].([]any) {
					ids = append(ids, w.(map[string]any)["workflow_id"].(string))
				}
				token = page["next_page_token"].(string)
			}
			return slices.Sorted(slices.Values(ids))
		}

		wantEqual(t, "all", fmt.Sprint(list("")), fmt.Sprint(want))
		wantEqual(t, "by prefix", fmt.Sprint(list("&prefix=w1")), fmt.Sprint(want[10:]))
		wantEqual(t, "by state", fmt.Sprint(list("&state=cancelled")), "[w07]")
	})
}

func TestRunScheduleEnqueuesWithoutChangingSchedule(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		before := n.send(200, "PUT schedules/s", `{"cron": "@daily", "task": {"queue": "q", "payload": 1, "unique_key": "k"}}`)
		id := n.send(200, "POST schedules/s/run", "")["task_id"].(string)
		wantEqual(t, "the schedule of the task", n.wantLeased(id)[0].Schedule, "s")
		wantEqual(t, "holder", n.send(409, "POST schedules/s/run", "")["task_id"], any(id))
		wantEqual(t, "the schedule", fmt.Sprint(n.send(200, "GET schedules/s", "")), fmt.Sprint(before))
	})
}

func TestForceDeleteRemovesLargeQueueUnlessNewTasksArrive(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for _, queue := range []string{"gone", "kept"} {
			_, err := n.EnqueueBatch(t.Context(), &pb.EnqueueBatchRequest{Queue: queue, Tasks: slices.Repeat([]*pb.NewTask{{}}, 1100)})
			wantEqual(t, "error", err, nil)
			n.lease(&pb.LeaseRequest{Queue: queue})
			wantEqual(t, "warnings", len(n.send(200, "DELETE queues/"+queue+"?force=true", "")["warnings"].([]any)), 1)
		}

		n.mustEnqueue("kept", "{}")
		for _, shard := range n.Shards {
			shard.SweepUntil(servetest.Now())
		}

		left := n.send(200, "GET queues", "")["queues"].([]any)
		wantEqual(t, "queues", len(left), 1)
		wantEqual(t, "tasks", fmt.Sprint(n.send(200, "GET queues/kept/tasks", "")["total"]), "1")
	})
}
