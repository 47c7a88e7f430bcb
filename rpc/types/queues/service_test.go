package queues

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/queues/restjson"
)

// testNode is an in-memory cluster with a Tasks client, running in synctest's virtual time.
type testNode struct {
	*servetest.Cluster
	pb.TasksClient
	t *testing.T
}

func withNode(t *testing.T, test func(*testing.T, testNode)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, limits.Type, Type)
		defer c.Close()
		synctest.Wait()
		test(t, testNode{c, pb.NewTasksClient(c.Conn), t})
	})
}

func wantEqual[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// send sends a REST request such as "GET queues/q", and checks the status.
func (n testNode) send(status int, request, body string, headers ...string) map[string]any {
	n.t.Helper()
	method, path, _ := strings.Cut(request, " ")

	got, resp := n.REST(method, "/api/v1/"+path, body, headers...)
	if got != status {
		n.t.Fatalf("%s %.100s: got %d %v, want %d", request, body, got, resp, status)
	}
	return resp
}

func (n testNode) get(path string) string {
	w := httptest.NewRecorder()
	n.Server.HTTP.ServeHTTP(w, httptest.NewRequestWithContext(n.t.Context(), http.MethodGet, path, http.NoBody))
	return w.Body.String()
}

// mustEnqueue enqueues a task given as JSON and returns its ID.
func (n testNode) mustEnqueue(queue, task string) string {
	n.t.Helper()
	return n.send(200, "POST queues/"+queue+"/tasks", task)["task_id"].(string)
}

func (n testNode) lease(req *pb.LeaseRequest, headers ...string) []*pb.Task {
	n.t.Helper()
	resp, err := n.Lease(metadata.AppendToOutgoingContext(n.t.Context(), headers...), req)
	if err != nil {
		n.t.Errorf("lease %v: %v", req, err)
	}
	return resp.GetTasks()
}

// wantLeased leases up to 10 tasks from queue "q" and checks their IDs. Without arguments, it asserts that no task can be leased.
func (n testNode) wantLeased(ids ...string) []*pb.Task {
	n.t.Helper()
	tasks := n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(10))})
	var got []string
	for _, t := range tasks {
		got = append(got, t.TaskId)
	}

	wantEqual(n.t, "leased tasks", fmt.Sprint(got), fmt.Sprint(ids))
	return tasks
}

// report calls a lease operation such as "complete" or "fail" with the task's token, and checks the HTTP status.
func (n testNode) report(status int, verb string, t *pb.Task) map[string]any {
	n.t.Helper()
	return n.send(status, "POST tasks/"+t.TaskId+"/"+verb, fmt.Sprintf(`{"lease_token":%q}`, t.LeaseToken))
}

// frame sends one frame holding several copies of req to the shard of queue "q", and returns the results.
func (n testNode) frame(seq uint64, method uint32, req proto.Message, times int) []*corepb.OpResult {
	n.t.Helper()
	return n.frameTo(n.ShardForKey("q").ID, seq, method, req, times)
}

func (n testNode) frameTo(shard uint32, seq uint64, method uint32, req proto.Message, times int) []*corepb.OpResult {
	n.t.Helper()
	request, _ := proto.Marshal(req)
	ops := servetest.Packed(&corepb.Op{Type: pb.TypeID, Method: method, Request: request})
	resp := n.Frames(&corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: shard, Seq: seq, Ops: slices.Repeat(ops, times)})[0]
	wantEqual(n.t, "error of the frame", resp.Error, nil)
	return resp.Results
}

func TestDeletedOrCancelledTaskFreesItsUniqueKeyAtOnce(t *testing.T) {
	for _, end := range []string{"POST tasks/%s/cancel", "DELETE tasks/%s"} {
		withNode(t, func(t *testing.T, n testNode) {
			const task = `{"unique_key":"k","unique_window":120,"delay":3600}`
			first := n.mustEnqueue("q", task)
			problem := n.send(409, "POST queues/q/tasks", task)
			wantEqual(t, "problem", fmt.Sprint(problem["reason"], problem["task_id"]), "DUPLICATE"+first)

			r := n.frame(1, pb.FrameEnqueue, &pb.NewTask{Queue: "q", UniqueKey: "k"}, 1)[0]
			wantEqual(t, "rejection in a frame", r.Reason+r.Holder, "DUPLICATE"+first)
			n.send(200, fmt.Sprintf(end, first), "")
			wantEqual(t, "the id is used again", n.mustEnqueue("q", task) == first, false)
		})
	}
}

func TestTaskWithDelayLongerThanLeaseIsDeliveredOnce(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		begin := time.Now()
		deliveries := make(chan string, 4)
		var workers sync.WaitGroup
		for range 4 {
			workers.Go(func() {
				for _, task := range n.lease(&pb.LeaseRequest{Queue: "q", LeaseSeconds: new(2.0), WaitSeconds: 20}) {
					deliveries <- fmt.Sprint(time.Since(begin), task.Attempt)
					n.report(200, "complete", task)
				}
			})
		}
		synctest.Wait()

		n.mustEnqueue("q", `{"delay":7}`)
		workers.Wait()
		wantEqual(t, "deliveries", len(deliveries), 1)
		wantEqual(t, "time and attempt", <-deliveries, "7s 1")
	})
}

func TestLeaseReturnsAtMostOneTaskPerGroup(t *testing.T) {
	withNode(t, func(_ *testing.T, n testNode) {
		const a = `{"group":"A"}`
		a1 := n.mustEnqueue("q", a)
		a2 := n.mustEnqueue("q", a)
		n.mustEnqueue("q", a)

		first := n.wantLeased(a1, n.mustEnqueue("q", `{"group":"B"}`))
		n.mustEnqueue("q", a)
		n.wantLeased()
		n.report(200, "complete", first[0])
		n.wantLeased(a2)
	})
}

func TestDeadTaskDoesNotBlockGroup(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.send(200, "PUT queues/q", `{"max_attempts":2,"backoff":{"initial":0}}`)
		a1 := n.mustEnqueue("q", `{"group":"A"}`)
		a2 := n.mustEnqueue("q", `{"group":"A"}`)
		n.report(200, "fail", n.wantLeased(a1)[0])
		n.report(200, "fail", n.wantLeased(a1)[0])
		wantEqual(t, "dead tasks", n.send(200, "GET queues/q/dead", "")["total"], 1.0)

		second := n.wantLeased(a2)[0]
		wantEqual(t, "attempt", second.Attempt, 1)
		job := n.send(200, "POST queues/q/dead/redrive", "")["job_id"].(string)
		wantEqual(t, "redriven tasks", n.send(200, "GET queues/q/jobs/"+job, "")["changed"], 1.0)
		n.wantLeased()
		n.report(200, "complete", second)
		n.wantLeased(a1)
	})
}

func TestExpiredLeaseUsesOneAttemptAndTaskIsRedelivered(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		id := n.mustEnqueue("q", `{"max_attempts":3}`)
		first := n.lease(&pb.LeaseRequest{Queue: "q", LeaseSeconds: new(1.0)})[0]
		time.Sleep(1200 * time.Millisecond)
		wantEqual(t, "state", n.send(200, "GET tasks/"+id, "")["state"], "retrying")
		time.Sleep(time.Second)

		second := n.wantLeased(id)[0]
		wantEqual(t, "attempt", second.Attempt, 2)

		p := n.report(409, "complete", first)
		if p["reason"] != "LEASE_LOST" || p["retryable"] != false || !strings.Contains(p["detail"].(string), "lease was lost") {
			t.Errorf("got %v, want a non-retryable LEASE_LOST error", p)
		}

		wantEqual(t, "repeated", n.report(200, "complete", second)["repeated"], false)
		wantEqual(t, "repeated", n.report(200, "complete", second)["repeated"], true)
	})
}

func TestLeaseTokenIsBoundToOneTask(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		tasks := n.wantLeased(n.mustEnqueue("q", ""), n.mustEnqueue("q", ""))
		tasks[0].LeaseToken = tasks[1].LeaseToken
		wantEqual(t, "reason", n.report(409, "complete", tasks[0])["reason"], "LEASE_LOST")
	})
}

func TestRESTKeepsPayloadsByteForByte(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for field, stored := range map[string]string{
			`"payload":{"z": 12345678901234567890123,"a":"<é>"}`: `{"z": 12345678901234567890123,"a":"<é>"}`,
			`"payload":"YQ=="`:        `"YQ=="`,
			`"payload":null`:          "",
			`"payload_base64":"/wA="`: "\xff\x00",
		} {
			n.send(200, "POST queues/shop%2Fq/tasks:batch", `{"tasks":[ {`+field+`} ]}`)
			task := n.lease(&pb.LeaseRequest{Queue: "shop/q"})[0]
			wantEqual(t, "payload", string(task.Payload), stored)

			result := strings.Replace(field, "payload", "result", 1)
			n.send(200, "POST tasks/"+task.TaskId+"/complete", fmt.Sprintf(`{"lease_token":%q,%s}`, task.LeaseToken, result))
			if got := n.get("/api/v1/queues/shop%2Fq/tasks"); !strings.Contains(got, field) || !strings.Contains(got, result) {
				t.Errorf("got %s, want %s and %s in it", got, field, result)
			}
		}
	})
}

func TestDeeplyNestedPayloadsAreReturnedInBase64(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		nested := func(depth int) string { return strings.Repeat("[", depth) + `"\"["` + strings.Repeat("]", depth) }
		for depth, field := range map[int]string{90: "payload", 91: "payload_base64", 9999: "payload_base64"} {
			n.mustEnqueue("q", `{"payload":`+nested(depth)+`}`)
			task := n.send(200, "POST queues/q/lease", `{}`)["tasks"].([]any)[0].(map[string]any)
			wantEqual(t, fmt.Sprint("has ", field, " at depth ", depth), task[field] != nil, true)
		}
	})
}

func FuzzRESTForm(f *testing.F) {
	f.Add([]byte(`{"result":[1e400],"follow_ups":[{"payload_base64":"/w=="},{"requires":{"payload":"x"}}]}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		_ = restjson.Unmarshal(text, &pb.CompleteRequest{}) // must not panic
		protoJSON := fmt.Appendf(nil, `{"payload":%q}`, base64.StdEncoding.EncodeToString(text))
		task := &pb.Task{}
		form, err := restjson.Codec{}.Rewrite(task, protoJSON)

		wantEqual(t, "error", cmp.Or(err, restjson.Unmarshal(form, task)), nil)
		if want := string(bytes.TrimSpace(text)); want != "null" {
			wantEqual(t, "payload", string(bytes.TrimSpace(task.Payload)), want)
		}
	})
}

func TestInvalidRequestsNeverReachLog(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for request, bodies := range map[string][]string{
			"POST queues/q/tasks": {
				`{"priority":0}`, `{"priority":11}`, `{"delay":-1}`, `{"delay":"NaN"}`, `{"delay":1e300}`, `{"timeout":0.5}`, `{"queue":"r"}`,
				`{"delay":1,"run_at":"2030-01-01T00:00:00Z"}`, `{"unique_window":1}`, `{"backoff":{"jitter":2}}`, `{"requires":{"":"x"}}`,
				`{"group":"\u0000"}`, `{"paylod":1}`, `{"payload":1,"payload_base64":"YQ=="}`, `{} {}`, `[]`, `{"type_base64":""}`,
				`{"payload":` + strings.Repeat("1", maxPayload+1) + `}`,
			},
			"POST queues/q/tasks:batch":  {`{"tasks":{}}`, `{"tasks":[{}` + strings.Repeat(",{}", maxBatch) + `]}`},
			"POST lease":                 {`{}`, `{"queues":[""]}`},
			"POST queues/q/lease":        {`{"queues":["r"]}`, `{"max":1001}`, `{"wait_seconds":61}`, `{"lease_seconds":0.1}`},
			"PATCH queues/q":             {`{"max_attempts":0}`, `{"timeout":0}`, `{"retention":-1}`, `{"rate_policy":"unknown"}`},
			"POST queues/q/jobs":         {`{}`, `{"action":"delete","state":"deleted"}`, `{"action":"delete","task_ids":["x"]}`},
			"POST queues/q/dead/discard": {`{"state":"ready"}`},
			"POST tasks/1/complete":      {`{}`},
			"GET tasks/x":                {""},
			"GET queues?page_token=!":    {""},
		} {
			for _, body := range bodies {
				wantEqual(t, "reason", n.send(400, request, body)["reason"], "INVALID")
			}
		}

		wantEqual(t, "log entries", n.ShardForKey("q").Entries, 0)
	})
}

func TestRepeatedBatchEnqueuesEachTaskOnce(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		large := `,{"payload":` + strings.Repeat("1", maxPayload) + `}`
		body := `{"tasks":[{"unique_key":"k"},{"priority":11},{"unique_key":"k"}` + large + large + strings.Repeat(",{}", 600) + `]}`
		first := n.send(200, "POST queues/q/tasks:batch", body, "Idempotency-Key", "a")
		result := func(i int) map[string]any { return first["results"].([]any)[i].(map[string]any) }
		wantEqual(t, "enqueued and failed", fmt.Sprint(first["enqueued"], first["failed"]), "603 2")
		wantEqual(t, "reason", result(1)["reason"], "INVALID")
		wantEqual(t, "holder", result(2)["duplicate_of"], result(0)["task_id"])
		wantEqual(t, "second response", fmt.Sprint(n.send(200, "POST queues/q/tasks:batch", body, "Idempotency-Key", "a")), fmt.Sprint(first))
		wantEqual(t, "backlog", n.send(200, "GET queues/q", "")["backlog"], 603.0)
	})
}

func TestQueuesAreListedByNameAcrossShards(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for _, name := range "gcaebfd" {
			n.mustEnqueue(string(name), "")
		}

		got := ""
		for token := ""; got == "" || token != ""; got += " " {
			page := n.send(200, "GET queues?page_size=3&page_token="+token, "")
			for _, q := range page["queues"].([]any) {
				got += q.(map[string]any)["queue"].(string)
			}
			token = page["next_page_token"].(string)
		}

		wantEqual(t, "pages", got, "abc def g ")
	})
}

func TestMetricsLabelOnlyLargestQueues(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for i := range maxLabeledQueues + 4 {
			n.mustEnqueue(fmt.Sprint("a", i), "")
		}

		task := n.wantLeased(n.mustEnqueue("q", ""))[0]
		n.mustEnqueue("q", "")
		time.Sleep(3 * time.Second)
		n.report(200, "complete", task)

		got := n.get("/metrics")
		wantEqual(t, "queues", strings.Count(got, "holdfast_queue_oldest_seconds{"), maxLabeledQueues+1)
		wantEqual(t, "queues with counters", strings.Count(got, `holdfast_queue_events_total{event="dead"`), maxLabeledQueues)

		for _, want := range []string{
			`events_total{event="enqueued",queue="q"} 2`, `events_total{event="completed",queue="q"} 1`, `paused{queue="q"} 0`,
			`tasks{queue="other",state="ready"} 5`, `oldest_seconds{queue="q"} 3`, `task_seconds_sum{outcome="completed"} 3`,
		} {
			wantEqual(t, want, strings.Contains(got, "holdfast_queue_"+want+"\n"), true)
		}
	})
}

func TestQueryFrameResponseSizeIsBounded(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		request, _ := proto.Marshal(&pb.TaskRequest{TaskId: n.mustEnqueue("q", `{"payload":`+strings.Repeat("1", maxPayload)+`}`)})
		ops := servetest.Packed(&corepb.Op{Type: pb.TypeID, Method: serve.FirstQuery, Request: request})
		resp := n.Frames(&corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: n.ShardForKey("q").ID, Query: true, Ops: slices.Repeat(ops, 512)})[0]
		if size := resp.SizeVT(); size > frameLeaseBytes {
			t.Errorf("got a response of %d bytes, want at most %d", size, frameLeaseBytes)
		}
	})
}
