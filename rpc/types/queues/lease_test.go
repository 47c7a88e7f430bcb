package queues

import (
	"context"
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
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// startLongPoll starts a long poll on queue "q" in the background and waits for it to block. When the poll returns, the number of tasks
// that it received is added to leased.
func (n testNode) startLongPoll(leased *atomic.Int64, types ...string) {
	go func() {
		resp, _ := n.Lease(n.t.Context(), &pb.LeaseRequest{Queue: "q", Types: types, WaitSeconds: 60})
		leased.Add(int64(len(resp.GetTasks())))
	}()
	time.Sleep(10 * time.Millisecond)
}

// queueInOtherShard returns a queue name that routes to a different shard than "q".
func (n testNode) queueInOtherShard() string {
	name := "r"
	for n.ShardForKey(name) == n.ShardForKey("q") {
		name += "r"
	}
	return name
}

func TestIdleLongPollOutlastsCallTimeoutAndWritesNothing(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		begin := time.Now()
		index := n.ShardForKey("q").Machine.Applied().Index
		wantEqual(t, "tasks", len(n.send(200, "POST lease", `{"queues":["q","r"],"wait_seconds":60}`)["tasks"].([]any)), 0)
		wantEqual(t, "duration", time.Since(begin), time.Minute)
		wantEqual(t, "log index", n.ShardForKey("q").Machine.Applied().Index, index)
	})
}

func TestTaskWakesOneOfManyWorkers(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		var leased atomic.Int64
		n.startLongPoll(&leased, "other")

		for range 50 {
			n.startLongPoll(&leased)
		}

		n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{}]}`)
		synctest.Wait()
		wantEqual(t, "tasks leased at once", leased.Load(), 3)
		time.Sleep(time.Second)
		wantEqual(t, "lease commands", n.ShardForKey("q").CommandCount(queues.OpLease), 3)
	})
}

func TestWokenWorkerThatDoesNotLeaseDoesNotBlockOthers(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		go n.REST("POST", "/api/v1/lease:wait", `{"queue":"q","wait_seconds":60}`)
		synctest.Wait()
		var leased atomic.Int64
		n.startLongPoll(&leased)
		n.mustEnqueue("q", "")
		time.Sleep(30 * time.Millisecond)
		wantEqual(t, "leased tasks", leased.Load(), 1)
	})
}

func TestWorkersWakeWhenPauseOrLimitEnds(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		var leased atomic.Int64
		expect := func(when string, want int64) {
			time.Sleep(50 * time.Millisecond)
			wantEqual(t, "leased tasks "+when, leased.Load(), want)
		}

		n.send(200, "PATCH queues/q", `{"max_running":2}`)
		running := n.wantLeased(n.mustEnqueue("q", ""))[0]
		n.send(200, "POST queues/q/pause", "")

		for range 2 {
			n.mustEnqueue("q", "")
			n.startLongPoll(&leased)
		}

		n.ShardForKey("q").ReportWatchGap()
		expect("in the pause", 0)
		n.send(200, "POST queues/q/resume", "")
		expect("after the pause", 1)
		n.report(200, "complete", running)
		expect("after a completion", 2)
	})
}

func TestLongPollsAreLimitedAndEndAtShutdown(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		EngineOf(n.Conn).polls.Max = 0
		wantEqual(t, "reason", n.send(429, "POST queues/q/lease", `{"wait_seconds":60}`)["reason"], "OVERLOADED")
		EngineOf(n.Conn).polls.Max = 1
		begin := time.Now()
		time.AfterFunc(time.Second, n.Server.CloseHTTPStreams)
		n.send(200, "POST queues/q/lease", `{"wait_seconds":60}`)
		wantEqual(t, "duration", time.Since(begin), time.Second)
		n.send(503, "POST queues/q/lease", `{"wait_seconds":60}`)
	})
}

// slowNode delays the results of commands in one shard.
type slowNode struct {
	serve.Node
	shard uint32
}

func (n slowNode) Do(ctx context.Context, shard uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if shard == n.shard {
		defer time.Sleep(3 * time.Second)
	}
	return n.Node.Do(ctx, shard, calls)
}

func TestUndeliveredLeasesAreReleased(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		slow, err := serve.Open(serve.Env{Node: slowNode{n.Cluster, n.ShardForKey("q").ID}, Log: slog.New(slog.DiscardHandler)}, Type)
		wantEqual(t, "error", err, nil)
		defer slow.Close()
		e := EngineOf(serve.Local{Table: slow})

		id := n.mustEnqueue("q", "")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = e.Lease(ctx, &pb.LeaseRequest{Queue: "q"})
		wantEqual(t, "error of a caller that left", serve.KindOf(err), serve.OutcomeUnknown)
		time.Sleep(3 * time.Second)

		other := n.mustEnqueue(n.queueInOtherShard(), "")
		resp, err := e.Lease(t.Context(), &pb.LeaseRequest{Queues: []string{"q", n.queueInOtherShard()}, StrictOrder: true})
		wantEqual(t, "error", err, nil)
		wantEqual(t, "task of a caller that skipped the slow shard", resp.Tasks[0].TaskId, other)
		time.Sleep(3 * time.Second)

		task := n.wantLeased(id)[0]
		wantEqual(t, "attempt and fence", fmt.Sprint(task.Attempt, task.Fence), "1 3")
	})
}

func TestLeaderlessShardDoesNotBlockLeasesFromOtherQueues(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.ShardForKey("q").Leaderless.Store(true)
		req := &pb.LeaseRequest{Queues: []string{"q", n.queueInOtherShard()}, StrictOrder: true, Max: new(uint32(5))}
		n.mustEnqueue(n.queueInOtherShard(), "")
		n.mustEnqueue(n.queueInOtherShard(), `{"delay":5}`)

		begin := time.Now()
		wantEqual(t, "tasks", len(n.lease(req)), 1)
		wantEqual(t, "duration", time.Since(begin), shortShardWait)
		req.WaitSeconds = 60
		wantEqual(t, "tasks", len(n.lease(req)), 1)
		wantEqual(t, "duration", time.Since(begin), 5*time.Second)
		n.send(503, "POST queues/q/lease", `{"wait_seconds":60}`)
	})
}

func TestLeaseRotatesQueuesUnlessStrictOrder(t *testing.T) {
	for _, strict := range []bool{false, true} {
		withNode(t, func(t *testing.T, n testNode) {
			served := make(map[string]bool)
			for range 40 {
				n.mustEnqueue("q", "")
				n.mustEnqueue("r", "")
				served[n.lease(&pb.LeaseRequest{Queues: []string{"r", "q"}, StrictOrder: strict})[0].Queue] = true
			}

			wantEqual(t, "served queues", [2]bool{served["r"], served["q"]}, [2]bool{true, !strict})
		})
	}
}

func TestIdempotentLeaseRetryReturnsSameTasks(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		req := &pb.LeaseRequest{Queues: []string{n.queueInOtherShard(), "q"}, Max: new(uint32(5)), WaitSeconds: 10}
		n.mustEnqueue("q", `{"delay":1}`)
		first := n.lease(req, options.HeaderKey, "a")
		n.mustEnqueue("q", "")
		n.mustEnqueue(n.queueInOtherShard(), "")
		time.Sleep(10 * time.Second)

		again := n.lease(req, options.HeaderKey, "a")
		wantEqual(t, "tasks", len(again), 1)
		wantEqual(t, "token", again[0].LeaseToken, first[0].LeaseToken)
		wantEqual(t, "time left", again[0].LeaseSeconds, 20)
		time.Sleep(time.Minute)
		wantEqual(t, "tasks after the end of the lease", len(n.lease(req, options.HeaderKey, "a")), 0)
	})
}

func TestRepeatedEmptyLeasePollsAgain(t *testing.T) {
	for _, wait := range []float64{0, 1} {
		withNode(t, func(t *testing.T, n testNode) {
			req := &pb.LeaseRequest{Queue: "q", WaitSeconds: wait}
			for range 2 * fsm.MaxWindow {
				wantEqual(t, "tasks of an empty queue", len(n.lease(req, options.HeaderKey, "a")), 0)
			}

			// The earlier polls have left at most one result to read, followed by the lookup that finds none.
			n.mustEnqueue("q", "")
			before := n.ShardForKey("q").CommandCount(queues.OpLease)
			wantEqual(t, "tasks", len(n.lease(req, options.HeaderKey, "a")), 1)
			wantEqual(t, "at most three commands", n.ShardForKey("q").CommandCount(queues.OpLease)-before <= 3, true)
		})
	}
}

func TestLeaseKeepsItsKeyAfterLosingManyRaces(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		e := EngineOf(n.Conn)
		req := &pb.LeaseRequest{Queue: "q"}
		params, err := parseLeaseRequest(req)
		wantEqual(t, "error", err, nil)

		ctx, err := serve.WithProtocolKey(t.Context(), e.Table, "a", req)
		wantEqual(t, "error", err, nil)
		newSource := func() *source {
			return &source{Engine: e, command: params.command("q"), request: serve.CallerOf(ctx, e.node)}
		}

		// Each command that finds no task stands for a lost race.
		first := newSource()
		for range fsm.MaxWindow + 1 {
			wantEqual(t, "error", first.propose(ctx, false), nil)
		}

		n.mustEnqueue("q", "")
		wantEqual(t, "error", first.propose(ctx, false), nil)
		wantEqual(t, "tasks", len(first.leased.Grants), 1)

		retry := newSource()
		wantEqual(t, "error", retry.replay(ctx), nil)
		wantEqual(t, "result of the retry", retry.leased.String(), first.leased.String())
	})
}

func TestLeasesShareFrameByteBudgetAndSkipLinearizableRead(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for range 3 {
			n.mustEnqueue("q", `{"payload":`+strings.Repeat("1", 100_000)+`}`)
		}

		queriesBefore := n.QueryCount.Load()
		resp := &pb.LeaseResponse{}
		wantEqual(t, "error", proto.Unmarshal(n.frame(1, pb.FrameLease, &pb.LeaseRequest{Queue: "q", Max: new(uint32(10))}, 100)[0].Response, resp), nil)
		wantEqual(t, "tasks of the first lease", len(resp.Tasks), 2)
		wantEqual(t, "payload", len(resp.Tasks[0].Payload), 100_000)
		wantEqual(t, "linearizable queries", n.QueryCount.Load(), queriesBefore)
	})
}

// limitTo3PerMinute attaches a rate-limit policy of three leases per minute to queue "q".
func (n testNode) limitTo3PerMinute(algorithm string) {
	n.send(200, "POST policies", `{"name":"p","algorithm":"`+algorithm+`","rate_limit":3,"time_window":60}`)
	synctest.Wait()
	n.send(200, "PATCH queues/q", `{"rate_policy":"p"}`)
}

func TestRatePolicyTakesOneTokenForEachTask(t *testing.T) {
	for algorithm, next := range map[string]time.Duration{"token_bucket": 20 * time.Second, "fixed_window": time.Minute, "sliding_log": time.Minute} {
		withNode(t, func(t *testing.T, n testNode) {
			n.limitTo3PerMinute(algorithm)
			begin := time.Now()
			n.wantLeased()
			n.report(200, "complete", n.wantLeased(n.mustEnqueue("q", ""))[0])
			n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{},{}]}`)
			wantEqual(t, "tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(10))}, options.HeaderKey, "a")), 2)
			n.wantLeased()
			time.Sleep(time.Second)
			wantEqual(t, "tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", WaitSeconds: 60})), 1)
			wantEqual(t, "time of the next token of "+algorithm, time.Since(begin).Truncate(50*time.Millisecond), next)
		})
	}
}

func TestConcurrentLeasesShareTokensAndRetryGetsSameTasks(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.limitTo3PerMinute("token_bucket")
		n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{},{},{}]}`)

		var responses [2]pb.LeaseResponse
		for i := range responses {
			for _, r := range n.frame(1, pb.FrameLease, &pb.LeaseRequest{Queue: "q", Max: new(uint32(2))}, 8) {
				wantEqual(t, "error", r.Message, "")
				wantEqual(t, "error", proto.UnmarshalOptions{Merge: true}.Unmarshal(r.Response, &responses[i]), nil)
			}
		}

		wantEqual(t, "tasks", len(responses[0].Tasks), 3)
		wantEqual(t, "second response", responses[1].String(), responses[0].String())
	})
}

func TestChangeOfRatePolicyWarnsAboutQueuesThatItStops(t *testing.T) {
	for _, c := range []struct {
		request, body string
		stops         bool
	}{
		{"PATCH policies/p", `{"scope":"ip"}`, true},
		{"PATCH policies/p", `{"scope":"client+region"}`, true},
		{"PATCH policies/p", `{"algorithm":"concurrency"}`, true},
		{"PATCH policies/p", `{"name":"other"}`, true},
		{"DELETE policies/p", "", true},
		{"POST policies:apply", `{"prune":true,"policies":[{"name":"other","rate_limit":1,"time_window":1}]}`, true},
		{"PATCH policies/p", `{"scope":"client+resource","rate_limit":5}`, false},
	} {
		withNode(t, func(t *testing.T, n testNode) {
			n.limitTo3PerMinute("token_bucket")
			n.mustEnqueue("q", "")
			warnings := fmt.Sprint(n.send(200, c.request, c.body)["warnings"])
			wantEqual(t, c.request+c.body+" names the queue", strings.Contains(warnings, `queue "q"`), c.stops)

			synctest.Wait()
			status, _ := n.REST("POST", "/api/v1/queues/q/lease", "{}")
			wantEqual(t, c.request+c.body+" stops the queue", status != 200, c.stops)
		})
	}
}

func TestWarningDoesNotNameQueuesThatClientMayNotRead(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.limitTo3PerMinute("token_bucket")
		_, resp := n.As(servetest.Principal(t, "ann", "admin:limits")).REST("DELETE", "/api/v1/policies/p", "")
		wantEqual(t, "the queue is only counted", strings.HasSuffix(fmt.Sprint(resp["warnings"]), "rate_policy: 1 not named here]"), true)
	})
}

func TestDeletedRatePolicyStopsOnlyItsQueue(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.limitTo3PerMinute("token_bucket")
		n.send(200, "DELETE policies/p", "")
		synctest.Wait()
		n.mustEnqueue("q", "")
		n.mustEnqueue("r", `{"delay":1}`)
		n.send(409, "POST queues/q/lease", `{"wait_seconds":5}`)
		wantEqual(t, "queue", n.lease(&pb.LeaseRequest{Queues: []string{"q", "r"}, WaitSeconds: 5})[0].Queue, "r")
	})
}
