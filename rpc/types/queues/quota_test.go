package queues

import (
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestQueueRejectsTasksBeyondItsQuota(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.send(200, "PUT queue-quota", `{"max_tasks": 2}`)
		n.SplitAll()
		n.mustEnqueue("q", `{}`)
		n.mustEnqueue("q", `{}`)
		wantEqual(t, "reason", n.send(429, "POST queues/q/tasks", `{}`)["reason"], "EXHAUSTED")
		n.mustEnqueue("other", `{}`)

		n.report(200, "complete", n.lease(&pb.LeaseRequest{Queue: "q"})[0])
		n.mustEnqueue("q", `{}`)

		n.send(200, "PATCH queues/q", `{"max_tasks": 0, "max_bytes": 2000}`)
		large := n.mustEnqueue("q", `{"payload": "`+strings.Repeat("x", 2000)+`"}`)
		n.send(429, "POST queues/q/tasks", `{}`)
		n.send(200, "DELETE tasks/"+large, ``)
		n.mustEnqueue("q", `{}`)

		n.send(200, "PATCH queues/q", `{"default_quota": true}`)
		n.send(429, "POST queues/q/tasks", `{}`)
	})
}

func TestTenantCannotLiftItsQuota(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.send(200, "PATCH queues/shop.q", `{"max_tasks": 1}`)
		shop := n.As(servetest.Principal(t, "shop", "admin:queues:shop.*"))
		for _, request := range []struct {
			method, path, body string
			want               int
		}{
			{"PATCH", "queues/shop.q", `{"max_tasks": 0}`, 403},
			{"PATCH", "queues/shop.q", `{"default_quota": true}`, 403},
			{"PUT", "queue-quota", `{"max_tasks": 0}`, 403},
			{"DELETE", "queues/shop.q", ``, 409},
		} {
			status, _ := shop.REST(request.method, "/api/v1/"+request.path, request.body)
			wantEqual(t, fmt.Sprint(request), status, request.want)
		}
	})
}

// completeWithFollowUps enqueues and leases a task in "q", completes it with followUps follow-up tasks for queue, and returns the
// HTTP status.
func (n testNode) completeWithFollowUps(queue string, followUps int) int {
	n.mustEnqueue("q", `{}`)
	task := n.lease(&pb.LeaseRequest{Queue: "q", LeaseSeconds: new(3600.0)})[0]
	list := strings.TrimSuffix(strings.Repeat(`{"queue": "`+queue+`"},`, followUps), ",")
	status, _ := n.REST("POST", "/api/v1/tasks/"+task.TaskId+"/complete", `{"lease_token": "`+task.LeaseToken+`", "follow_ups": [`+list+`]}`)
	return status
}

func TestFollowUpsStopAtTwiceQuota(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		target := n.queueInOtherShard()
		n.send(200, "PATCH queues/"+target, `{"max_tasks": 2}`)

		accepted := 0
		for accepted < 10 && n.completeWithFollowUps(target, 1) == 200 {
			accepted++
			time.Sleep(2 * usageTTL)
		}

		if accepted < 4 || accepted > 5 {
			t.Errorf("%d follow-ups were accepted, want 4, or one more because queue usage is cached", accepted)
		}
	})
}

func TestSameQueueFollowUpDoesNotBypassOtherQueueQuota(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		other := n.queueInOtherShard()
		for _, queue := range []string{"q", other} {
			for range 5 {
				n.mustEnqueue(queue, `{}`)
			}
			n.send(200, "PATCH queues/"+queue, `{"max_tasks": 1}`)
		}

		complete := func(status int) {
			task := n.lease(&pb.LeaseRequest{Queue: "q"})[0]
			n.send(status, "POST tasks/"+task.TaskId+"/complete",
				`{"lease_token": "`+task.LeaseToken+`", "follow_ups": [{"queue": "q"}, {"queue": "`+other+`"}]}`)
		}

		complete(200) // accepted, because the node has not cached the queues' usage yet
		time.Sleep(2 * usageTTL)
		complete(429)
	})
}

func TestSchedulesWaitWhileTheirQueueIsFull(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.send(200, "PATCH queues/q", `{"max_tasks": 3}`)
		n.send(200, "PUT schedules/s", `{"cron": "@every 2s", "queue": "q"}`)
		time.Sleep(time.Minute)
		if got := n.send(200, "GET queues/q", ``)["backlog"]; got != 3.0 && got != 4.0 {
			t.Errorf("the queue has %v tasks, want 3, or one more because queue usage is cached", got)
		}
	})
}

func TestOutboxIsBoundedAndReported(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		target := n.queueInOtherShard()
		n.ShardForKey(target).Leaderless.Store(true)
		begin := time.Now()
		for range outbox.MaxWaiting / 1000 {
			wantEqual(t, "status below the cap", n.completeWithFollowUps(target, 1000), 200)
		}
		wantEqual(t, "status at the cap", n.completeWithFollowUps(target, 1), 429)
		wantEqual(t, "time spent waiting for the silent shard", time.Since(begin), 0)
		wantEqual(t, "outbox", n.send(200, "GET queues/q", ``)["outbox"], any(float64(outbox.MaxWaiting)))
		wantEqual(t, "metric", EngineOf(n.Conn).outboxBacklog().Waiting, outbox.MaxWaiting)

		n.ShardForKey(target).Leaderless.Store(false)
		time.Sleep(time.Minute)
		wantEqual(t, "outbox afterwards", n.send(200, "GET queues/q", ``)["outbox"], any(0.0))
		wantEqual(t, "status afterwards", n.completeWithFollowUps(target, 1), 200)
	})
}

func TestTenantIsLimitedToFairShareOfSchedules(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		c := &EngineOf(n.Conn).scheduleCache
		c.refreshedAt = time.Now()

		for i := range maxSchedules / 2 {
			c.names[fmt.Sprint("shop.", i)] = true
		}

		for tenant, want := range map[string]int{"shop": 429, "bank": 200} {
			caller := n.As(servetest.Principal(t, tenant, "write:queues:"+tenant+".*"))
			status, _ := caller.REST("PUT", "/api/v1/schedules/"+tenant+".new", `{"cron": "@daily", "queue": "`+tenant+`.q"}`)
			wantEqual(t, tenant, status, want)
		}
	})
}

func TestSingleSameQueueFollowUpIsAllowedOverQuota(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for range 5 {
			n.mustEnqueue("q", `{}`)
		}

		n.send(200, "PATCH queues/q", `{"max_tasks": 1}`)
		task := n.lease(&pb.LeaseRequest{Queue: "q"})[0]
		path := "POST tasks/" + task.TaskId + "/complete"
		token := `"lease_token": "` + task.LeaseToken + `"`
		n.send(429, path, `{`+token+`, "follow_ups": [{}, {}]}`)
		n.send(200, path, `{`+token+`, "follow_ups": [{"queue": "q"}]}`)
	})
}

func TestWorkflowSubmitChecksCurrentQueueUsage(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		const workflow = `{"workflow_id": "w", "tasks": [{"name": "a", "queue": "q"}]}`
		n.send(200, "PATCH queues/q", `{"max_tasks": 1}`)
		task := n.mustEnqueue("q", `{}`)
		n.send(429, "POST workflows", workflow)
		n.send(200, "DELETE tasks/"+task, ``)
		time.Sleep(time.Hour)
		n.send(200, "POST workflows", workflow)
	})
}

func TestQuotaRejectionIsNotStoredAsIdempotencyRecord(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.send(200, "PATCH queues/q", `{"max_tasks": 1}`)
		task := n.mustEnqueue("q", `{}`)

		repeat := func() int {
			status, _ := n.REST("POST", "/api/v1/queues/q/tasks", `{}`, "Idempotency-Key", "k")
			return status
		}

		wantEqual(t, "while the queue is full", repeat(), 429)
		n.send(200, "DELETE tasks/"+task, ``)
		wantEqual(t, "with room", repeat(), 200)
		wantEqual(t, "once more", repeat(), 200)
	})
}
