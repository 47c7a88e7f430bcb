package holdfasttest_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	counterspb "github.com/holdfastdb/holdfast/api/pb/counters"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

// The durations in these tests are long, so that the real time that passes does not matter.
const day = 24 * time.Hour

// effects lists what Advance causes. Each function uses its own names, and works at whatever time the cluster has.
var effects = map[string]func(a api){
	"an unused session times out": func(a api) {
		token := a.call("POST /sessions", `{"user_id": "ann", "idle_timeout": 3600}`).get("token")
		for range 3 { // each use resets the idle timeout
			a.Advance(40 * time.Minute)
			a.call("POST /sessions/validate", `{"token": %q}`, token).want("valid", "true")
		}

		a.Advance(time.Hour)
		a.call("POST /sessions/validate", `{"token": %q}`, token).want("valid", "false")
	},

	"a used session expires": func(a api) {
		token := a.call("POST /sessions", `{"user_id": "bob", "idle_timeout": 3600, "absolute_timeout": 5400}`).get("token")
		a.Advance(50 * time.Minute)
		a.call("POST /sessions/validate", `{"token": %q}`, token).want("valid", "true")

		a.Advance(40 * time.Minute)
		a.call("POST /sessions/validate", `{"token": %q}`, token).want("valid", "false")
	},

	"rate limits refill": func(a api) {
		for _, algorithm := range []string{"token_bucket", "fixed_window", "sliding_window"} {
			a.call("POST /policies", `{"name": %q, "algorithm": %[1]q, "rate_limit": 1, "time_window": 86400}`, algorithm)
			a.call("PUT /policies/"+algorithm+"/clients", `{"client_ids": [%q]}`, algorithm)
			a.Advance(a.Now().Truncate(day).Add(day).Sub(a.Now())) // to the start of a window
			a.call("POST /ratelimit/check", `{"client_id": %q}`, algorithm).want("allowed", "true")
			a.call("POST /ratelimit/check", `{"client_id": %q}`, algorithm).want("allowed", "false")

			a.Advance(2 * day)
			r := a.call("POST /ratelimit/check", `{"client_id": %q}`, algorithm).want("allowed", "true")
			_, wait, _ := strings.Cut(r.header.Get("RateLimit"), "t=")
			if seconds, err := strconv.Atoi(wait); err != nil || seconds > 2*86400 {
				a.t.Errorf("%s: the header RateLimit is %q, want a wait of at most two days", algorithm, r.header.Get("RateLimit"))
			}
		}
	},

	"a reservation expires": func(a api) {
		a.call("POST /policies", `{"name": "seats", "algorithm": "token_bucket", "rate_limit": 1, "time_window": 86400}`)
		a.call("PUT /policies/seats/clients", `{"client_ids": ["cinema"]}`)
		a.call("POST /ratelimit/reserve", `{"check": {"client_id": "cinema"}, "ttl_seconds": 600}`).want("check.allowed", "true")
		a.call("POST /ratelimit/check", `{"client_id": "cinema"}`).want("allowed", "false")

		a.Advance(10 * time.Minute)
		a.call("POST /ratelimit/check", `{"client_id": "cinema"}`).want("allowed", "true")
	},

	"a counter expires": func(a api) {
		a.call("POST /counters/visits/add", `{"ttl": 3600}`).want("value", "1")
		a.Advance(30 * time.Minute)
		a.call("POST /counters/visits/add", `{}`).want("value", "2")

		a.Advance(30 * time.Minute)
		a.call("POST /counters/visits/add", `{}`).want("value", "1")
	},

	"a key-value entry expires": func(a api) {
		a.call("PUT /kv/lock", `{"value": "ann", "if_absent": true, "ttl": 3600}`).want("applied", "true")
		a.Advance(30 * time.Minute)
		a.call("PUT /kv/lock", `{"value": "bob", "if_absent": true}`).want("applied", "false")

		a.Advance(30 * time.Minute)
		a.call("PUT /kv/lock", `{"value": "bob", "if_absent": true, "expires_at": %q}`, a.in(time.Hour)).want("applied", "true")
		a.call("GET /kv/lock", "").want("value", "bob")

		a.Advance(time.Hour)
		a.try("GET /api/v1/kv/lock", "").wantStatus(http.StatusNotFound)
	},

	"a cached link expires": func(a api) {
		a.call("POST /links", `{"long_url": "https://example.com", "alias": "sale", "expires_at": %q}`, a.in(time.Hour))
		for range 3 {
			a.try("GET /sale", "").wantStatus(http.StatusFound)
		}

		a.Advance(time.Hour)
		a.try("GET /sale", "").wantStatus(http.StatusGone)
	},

	"a ticket expires": func(a api) {
		a.Advance(day)
		ticket := a.call("POST /users/dan/inbox/ticket", `{}`).get("ticket")
		a.try("GET /api/v1/users/dan/inbox?ticket="+ticket, "").wantStatus(http.StatusOK)

		a.Advance(time.Hour)
		a.try("GET /api/v1/users/dan/inbox?ticket="+ticket, "").wantStatus(http.StatusUnauthorized)
	},

	"delayed tasks become ready": func(a api) {
		a.Advance(day)
		a.call("POST /queues/delayed/tasks", `{"type": "t", "delay": 3600}`)
		a.call("POST /queues/delayed/tasks", `{"type": "t", "run_at": %q, "expires_in": 7200}`, a.in(time.Hour))
		a.Advance(30 * time.Minute)
		a.call("POST /queues/delayed/lease", `{"max": 9}`).want("tasks.#", "0")

		a.Advance(30 * time.Minute)
		a.call("POST /queues/delayed/lease", `{"max": 9}`).want("tasks.#", "2")
	},

	"a backoff ends": func(a api) {
		id := a.call("POST /queues/retried/tasks", `{"type": "t", "backoff": {"initial": 3600, "max": 3600, "jitter": 0}}`).get("task_id")
		token := a.call("POST /queues/retried/lease", `{}`).get("tasks.0.lease_token")
		a.call("POST /tasks/"+id+"/fail", `{"lease_token": %q}`, token)
		a.Advance(30 * time.Minute)
		a.call("POST /queues/retried/lease", `{}`).want("tasks.#", "0")

		a.Advance(30 * time.Minute)
		a.call("POST /queues/retried/lease", `{}`).want("tasks.0.attempt", "2")
	},

	"a lease times out": func(a api) {
		id := a.call("POST /queues/abandoned/tasks", `{"type": "t", "max_attempts": 1}`).get("task_id")
		a.call("POST /queues/abandoned/lease", `{"lease_seconds": 600}`).want("tasks.#", "1")

		a.Advance(10 * time.Minute)
		a.call("GET /tasks/"+id, "").want("state", "dead")
	},

	"a long poll returns": func(a api) {
		a.call("POST /queues/polled/tasks", `{"type": "t", "delay": 3600}`)
		tasks := queuespb.NewTasksClient(a.Client().Conn())
		leased := make(chan int)
		go func() {
			resp, _ := tasks.Lease(a.t.Context(), &queuespb.LeaseRequest{Queue: "polled", WaitSeconds: 60})
			leased <- len(resp.GetTasks())
		}()

		// The poll is very likely waiting after these round trips. If not, it finds the task without waiting.
		for range 2 {
			a.Advance(30 * time.Minute)
		}
		if got := <-leased; got != 1 {
			a.t.Errorf("the long poll leased %d tasks, want 1", got)
		}
	},

	"a schedule fires, and catches up as after an outage": func(a api) {
		a.Advance(a.Now().Truncate(time.Hour).Add(90 * time.Minute).Sub(a.Now())) // to half past
		a.call("PUT /schedules/hourly", `{"cron": "0 * * * *", "task": {"queue": "hourly", "type": "t"}}`)
		a.call("PUT /schedules/thorough", `{"cron": "0 * * * *", "catch_up": 3, "task": {"queue": "thorough", "type": "t"}}`)

		a.Advance(time.Hour)
		a.call("GET /queues/hourly/tasks", "").want("tasks.#", "1")

		a.Advance(10 * time.Hour)
		a.call("GET /queues/hourly/tasks", "").want("tasks.#", "2")
		a.call("GET /queues/thorough/tasks", "").want("tasks.#", "4")
	},

	"notifications are sent when they are due": func(a api) {
		a.call("PUT /templates/reminder", `{"category": "news", "channels": ["in_app"], "content": [{"title": "Hello", "body": "Hi"}]}`)
		a.call("POST /notifications/send", `{"template_id": "reminder", "user_ids": ["eve"]}`)
		a.call("POST /notifications/send", `{"template_id": "reminder", "user_ids": ["eve"], "scheduled_at": %q}`, a.in(time.Hour))
		a.Advance(0)
		a.call("GET /users/eve/inbox", "").want("items.#", "1")

		a.Advance(61 * time.Minute)
		a.call("GET /users/eve/inbox", "").want("items.#", "2")
	},

	"a notification is retried": func(a api) {
		var attempts atomic.Int64
		receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if attempts.Add(1) == 1 {
				w.WriteHeader(http.StatusInternalServerError)
			}
		}))
		defer receiver.Close()

		a.call("PUT /notification-providers/hook", `{"kind": "webhook", "url": %q}`, receiver.URL)
		a.call("PUT /templates/alert", `{"category": "news", "channels": ["webhook"], "content": [{"title": "Hello", "body": "Hi"}]}`)
		job := a.call("POST /notifications/send", `{"template_id": "alert", "user_ids": ["fay"]}`).get("job_id")

		a.Advance(10 * time.Minute)
		a.call("GET /notifications/"+job+"/status", "").want("status", "completed")
		if got := attempts.Load(); got != 2 {
			a.t.Errorf("the receiver got %d attempts, want 2", got)
		}
	},

	"watchers of flags get the new time": func(a api) {
		ctx, cancel := context.WithCancel(a.t.Context())
		defer cancel()

		watch, err := flagspb.NewFlagsClient(a.Client().Conn()).Watch(ctx, &flagspb.WatchRequest{Project: "shop", Env: "production"})
		if err == nil {
			_, err = watch.Recv()
		}
		if err != nil {
			a.t.Fatal(err)
		}

		want := a.Now().Add(day).UnixMilli()
		a.Advance(day)
		for range 3 { // earlier heartbeats may come first
			if update, _ := watch.Recv(); update.GetTimeMs() >= want {
				return
			}
		}
		a.t.Errorf("the watcher got no update with a time of at least %d", want)
	},

	"metrics are stored and queried at the new time": func(a api) {
		a.Advance(day)
		a.call("POST /import/prometheus", "temperature 21\n")
		a.call("GET /query?query=temperature", "").want("data.result.#", "1")

		a.Advance(time.Hour)
		a.call("GET /query?query=temperature", "").want("data.result.#", "0")
	},
}

func TestAdvanceTakesEffectBeforeItReturns(t *testing.T) {
	for name, effect := range effects {
		t.Run(name, func(t *testing.T) { effect(start(t, 1)) })
	}
}

func TestAdvanceTakesEffectOnThreeNodes(t *testing.T) {
	cluster := start(t, 3).Cluster
	for name, effect := range effects {
		t.Run(name, func(t *testing.T) { effect(api{Cluster: cluster, t: t}) })
	}

	a := api{Cluster: cluster, t: t}
	if health := a.call("GET /cluster/health", "").text; strings.Contains(health, "clock") || strings.Contains(health, "shard_time") {
		t.Errorf("got health issues about time: %s", health)
	}

	// New leaders continue at the advanced time.
	a.call("POST /counters/failover/add", `{"ttl": 3600}`)
	a.StopNode(1)
	a.Advance(30 * time.Minute)
	a.StartNode(1)
	a.StopNode(2)
	a.call("POST /counters/failover/add", `{}`).want("value", "2")

	a.Advance(30 * time.Minute)
	a.call("POST /counters/failover/add", `{}`).want("value", "1")
}

func TestRestartKeepsAdvancedTime(t *testing.T) {
	a := start(t, 1)
	a.Advance(30 * day)
	a.call("POST /counters/visits/add", `{"ttl": 3600}`)
	a.StopNode(0)
	a.StartNode(0)
	a.call("POST /counters/visits/add", `{}`).want("value", "2")

	a.Advance(time.Hour)
	a.call("POST /counters/visits/add", `{}`).want("value", "1")
}

// Leases are extended after an outage. The skipped time must not look like one to a leader that is elected during Advance.
func TestLeaseTimesOutAlthoughLeaderChangesDuringAdvance(t *testing.T) {
	a := start(t, 1)
	id := a.call("POST /queues/abandoned/tasks", `{"type": "t", "max_attempts": 1}`).get("task_id")
	a.call("POST /queues/abandoned/lease", `{"lease_seconds": 600}`).want("tasks.#", "1")

	a.StopNode(0)
	a.Skip(10 * time.Minute)
	a.StartNode(0)
	a.Advance(0)

	a.call("GET /tasks/"+id, "").want("state", "dead")
}

func TestAdvanceBreaksNoCallInFlight(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			a := start(t, nodes)
			c := a.Client()
			plain := counterspb.NewCountersClient(c.Conn())

			// The three paths of a write: a frame of the SDK, a call with an idempotency key, and a node's gateway.
			adders := []func() error{
				func() error {
					_, err := c.Counters().Add(t.Context(), "calls", 1, nil)
					return err
				},
				func() error {
					_, err := plain.Add(t.Context(), &counterspb.AddRequest{Key: "calls"})
					return err
				},
				func() error { return post(t.Context(), a.URL(nodes-1)+"/api/v1/counters/calls/add") },
			}

			var added atomic.Int64
			var stop atomic.Bool
			var load sync.WaitGroup
			for i := range 2 * len(adders) {
				load.Go(func() {
					for first := true; first || !stop.Load(); first = false {
						if err := adders[i%len(adders)](); err != nil {
							t.Errorf("path %d: %v", i%len(adders), err)
							return
						}
						added.Add(1)
					}
				})
			}

			for range 20 {
				a.Advance(30 * day)
			}
			stop.Store(true)
			load.Wait()
			a.call("GET /counters/calls", "").want("value", fmt.Sprint(added.Load()))
		})
	}
}

func post(ctx context.Context, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader("{}"))
	if err != nil {
		return err
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d: %s", resp.StatusCode, body)
	}
	return err
}

func TestFramesFromBeforeAdvanceExecuteExactlyOnce(t *testing.T) {
	a := start(t, 1)
	n := processtest.Of(a, 0).Node
	shard := n.Topology().Shards[0].ID
	deadline := n.Now(shard) + fsm.MaxDeadline
	propose := func(client byte, deadline fsm.Time) fsm.FrameOutcome {
		frame := &fsm.Frame{Client: [16]byte{client}, Seq: 1, Deadline: deadline, Calls: []fsm.Call{fsm.Noop()}}
		out, err := n.Propose(t.Context(), shard, frame)
		if err != nil {
			t.Fatal(err)
		}
		return out
	}

	propose(1, deadline)
	a.Advance(30 * day)
	if retry := propose(1, deadline); retry.Code != fsm.OK || !retry.Replayed {
		t.Errorf("a retry got %+v, want the stored results", retry)
	}
	if delayed := propose(2, deadline); delayed.Code != fsm.OK || delayed.Replayed {
		t.Errorf("a delayed frame got %+v, want it executed", delayed)
	}
	if late := propose(3, deadline-2*fsm.MaxDeadline); late.Code != fsm.Expired {
		t.Errorf("a frame whose deadline has passed in real time got %+v, want it expired", late)
	}
}
