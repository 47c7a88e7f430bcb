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

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// poll starts a long poll for queue q and lets it settle.
func (n testNode) poll(leased *atomic.Int64, types ...string) {
	go func() {
		r, _ := n.Lease(n.t.Context(), &pb.LeaseRequest{Queue: "q", Types: types, WaitSeconds: 60})
		leased.Add(int64(len(r.GetTasks())))
	}()
	time.Sleep(10 * time.Millisecond)
}

// elsewhere returns a queue that is not in the shard of queue q.
func (n testNode) elsewhere() string {
	name := "r"
	for n.Of(name) == n.Of("q") {
		name += "r"
	}
	return name
}

func TestAnIdleLongPollOutlastsTheCallTimeoutAndWritesNothing(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		begin := time.Now()
		index := n.Of("q").Machine.Applied().Index
		same(t, "tasks", len(n.send(200, "POST lease", `{"queues":["q","r"],"wait_seconds":60}`)["tasks"].([]any)), 0)
		same(t, "duration", time.Since(begin), time.Minute)
		same(t, "log index", n.Of("q").Machine.Applied().Index, index)
	})
}

func TestATaskWakesOneOfManyWorkers(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		var leased atomic.Int64
		n.poll(&leased, "other")

		for range 50 {
			n.poll(&leased)
		}

		n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{}]}`)
		synctest.Wait()
		same(t, "tasks leased at once", leased.Load(), 3)
		time.Sleep(time.Second)
		same(t, "lease commands", n.Of("q").Done(queues.OpLease), 3)
	})
}

func TestAWokenWorkerThatDoesNotLeaseHoldsUpNoOther(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		go n.REST("POST", "/api/v1/lease:wait", `{"queue":"q","wait_seconds":60}`)
		synctest.Wait()
		var leased atomic.Int64
		n.poll(&leased)
		n.put("q", "")
		time.Sleep(30 * time.Millisecond)
		same(t, "leased tasks", leased.Load(), 1)
	})
}

func TestWorkersWakeWhenAPauseOrLimitEnds(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		var leased atomic.Int64
		expect := func(when string, want int64) {
			time.Sleep(50 * time.Millisecond)
			same(t, "leased tasks "+when, leased.Load(), want)
		}

		n.send(200, "PATCH queues/q", `{"max_running":2}`)
		running := n.expect(n.put("q", ""))[0]
		n.send(200, "POST queues/q/pause", "")

		for range 2 {
			n.put("q", "")
			n.poll(&leased)
		}

		n.Of("q").Gap()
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
		same(t, "reason", n.send(429, "POST queues/q/lease", `{"wait_seconds":60}`)["reason"], "OVERLOADED")
		EngineOf(n.Conn).polls.Max = 1
		begin := time.Now()
		time.AfterFunc(time.Second, n.Server.EndHTTPStreams)
		n.send(200, "POST queues/q/lease", `{"wait_seconds":60}`)
		same(t, "duration", time.Since(begin), time.Second)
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

func TestTasksThatReachNoWorkerAreReleased(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		slow, err := serve.Open(serve.Env{Node: slowNode{n.Cluster, n.Of("q").ID}, Log: slog.New(slog.DiscardHandler)}, Type)
		same(t, "error", err, nil)
		defer slow.Close()
		e := EngineOf(serve.Local{Table: slow})

		id := n.put("q", "")
		ctx, leave := context.WithTimeout(t.Context(), time.Second)
		defer leave()
		_, err = e.Lease(ctx, &pb.LeaseRequest{Queue: "q"})
		same(t, "error of a caller that left", serve.KindOf(err), serve.OutcomeUnknown)
		time.Sleep(3 * time.Second)

		other := n.put(n.elsewhere(), "")
		r, err := e.Lease(t.Context(), &pb.LeaseRequest{Queues: []string{"q", n.elsewhere()}, StrictOrder: true})
		same(t, "error", err, nil)
		same(t, "task of a caller that skipped the slow shard", r.Tasks[0].TaskId, other)
		time.Sleep(3 * time.Second)

		task := n.expect(id)[0]
		same(t, "attempt and fence", fmt.Sprint(task.Attempt, task.Fence), "1 3")
	})
}

func TestAShardWithoutALeaderBlocksNoOtherQueue(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.Of("q").Silent.Store(true)
		q := &pb.LeaseRequest{Queues: []string{"q", n.elsewhere()}, StrictOrder: true, Max: new(uint32(5))}
		n.put(n.elsewhere(), "")
		n.put(n.elsewhere(), `{"delay":5}`)

		begin := time.Now()
		same(t, "tasks", len(n.lease(q)), 1)
		same(t, "duration", time.Since(begin), shortShardWait)
		q.WaitSeconds = 60
		same(t, "tasks", len(n.lease(q)), 1)
		same(t, "duration", time.Since(begin), 5*time.Second)
		n.send(503, "POST queues/q/lease", `{"wait_seconds":60}`)
	})
}

func TestQueuesAreServedInTurnsOrInOrder(t *testing.T) {
	for _, strict := range []bool{false, true} {
		withNode(t, func(t *testing.T, n testNode) {
			served := make(map[string]bool)
			for range 40 {
				n.put("q", "")
				n.put("r", "")
				served[n.lease(&pb.LeaseRequest{Queues: []string{"r", "q"}, StrictOrder: strict})[0].Queue] = true
			}

			same(t, "served queues", [2]bool{served["r"], served["q"]}, [2]bool{true, !strict})
		})
	}
}

func TestARepeatedLeaseReturnsItsTasksAndNoOthers(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		q := &pb.LeaseRequest{Queues: []string{n.elsewhere(), "q"}, Max: new(uint32(5)), WaitSeconds: 10}
		n.put("q", `{"delay":1}`)
		first := n.lease(q, serve.HeaderIdempotency, "a")
		n.put("q", "")
		n.put(n.elsewhere(), "")
		time.Sleep(10 * time.Second)

		again := n.lease(q, serve.HeaderIdempotency, "a")
		same(t, "tasks", len(again), 1)
		same(t, "token", again[0].LeaseToken, first[0].LeaseToken)
		same(t, "time left", again[0].LeaseSeconds, 20)
		time.Sleep(time.Minute)
		same(t, "tasks after the end of the lease", len(n.lease(q, serve.HeaderIdempotency, "a")), 0)
	})
}

func TestLeasesShareTheSizeOfTheirFrameAndNeedNoQuery(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for range 3 {
			n.put("q", `{"payload":`+strings.Repeat("1", 100_000)+`}`)
		}

		asked := n.Asked.Load()
		r := &pb.LeaseResponse{}
		same(t, "error", proto.Unmarshal(n.frame(1, pb.FrameLease, &pb.LeaseRequest{Queue: "q", Max: new(uint32(10))}, 100)[0].Response, r), nil)
		same(t, "tasks of the first lease", len(r.Tasks), 2)
		same(t, "payload", len(r.Tasks[0].Payload), 100_000)
		same(t, "linearizable queries", n.Asked.Load(), asked)
	})
}

func (n testNode) limitTo3PerMinute(algorithm string) {
	n.send(200, "POST policies", `{"name":"p","algorithm":"`+algorithm+`","rate_limit":3,"time_window":60}`)
	synctest.Wait()
	n.send(200, "PATCH queues/q", `{"rate_policy":"p"}`)
}

func TestARatePolicyTakesOneTokenForEachTask(t *testing.T) {
	for algorithm, next := range map[string]time.Duration{"token_bucket": 20 * time.Second, "fixed_window": time.Minute, "sliding_log": time.Minute} {
		withNode(t, func(t *testing.T, n testNode) {
			n.limitTo3PerMinute(algorithm)
			begin := time.Now()
			n.expect()
			n.report(200, "complete", n.expect(n.put("q", ""))[0])
			n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{},{}]}`)
			same(t, "tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", Max: new(uint32(10))}, serve.HeaderIdempotency, "a")), 2)
			n.expect()
			time.Sleep(time.Second)
			same(t, "tasks", len(n.lease(&pb.LeaseRequest{Queue: "q", WaitSeconds: 60})), 1)
			same(t, "time of the next token of "+algorithm, time.Since(begin).Truncate(50*time.Millisecond), next)
		})
	}
}

func TestConcurrentLeasesShareTheTokensAndARetryGetsTheSameTasks(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.limitTo3PerMinute("token_bucket")
		n.send(200, "POST queues/q/tasks:batch", `{"tasks":[{},{},{},{},{}]}`)

		var responses [2]pb.LeaseResponse
		for i := range responses {
			for _, r := range n.frame(1, pb.FrameLease, &pb.LeaseRequest{Queue: "q", Max: new(uint32(2))}, 8) {
				same(t, "error", r.Message, "")
				same(t, "error", proto.UnmarshalOptions{Merge: true}.Unmarshal(r.Response, &responses[i]), nil)
			}
		}

		same(t, "tasks", len(responses[0].Tasks), 3)
		same(t, "second response", responses[1].String(), responses[0].String())
	})
}

func TestADeletedRatePolicyStopsOnlyItsQueue(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.limitTo3PerMinute("token_bucket")
		n.send(200, "DELETE policies/p", "")
		synctest.Wait()
		n.put("q", "")
		n.put("r", `{"delay":1}`)
		n.send(409, "POST queues/q/lease", `{"wait_seconds":5}`)
		same(t, "queue", n.lease(&pb.LeaseRequest{Queues: []string{"q", "r"}, WaitSeconds: 5})[0].Queue, "r")
	})
}
