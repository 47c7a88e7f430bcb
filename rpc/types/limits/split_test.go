package limits

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// A layout places the counters for client, region and resource in halves of shards. Shard 1 has the halves 0 and 1.
type layout [3]int

var (
	separated = layout{1, 0, 1}
	moved     = layout{1, 1, 1}
	spread    = layout{1, 0, 3}
)

// splitRig is a cluster with three limits for one request. The limit for the resource counts concurrency.
type splitRig struct {
	*servetest.Cluster
	t   *testing.T
	api pb.LimitsClient
	q   *pb.CheckRequest
}

func valueIn(scope string, half int) string {
	for i := 0; ; i++ {
		if v := fmt.Sprint("v", i); int(routing.Slot(scope+":"+v))*2*servetest.Shards>>16 == half {
			return v
		}
	}
}

func withSplitRig(t *testing.T, at layout, test func(*splitRig)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, Type)
		defer c.Close()

		r := &splitRig{Cluster: c, t: t, api: pb.NewLimitsClient(c.Conn), q: &pb.CheckRequest{
			ClientId: valueIn("client", at[0]), Region: valueIn("region", at[1]), Resource: valueIn("resource", at[2]), Weight: proto.Uint32(3),
		}}
		for _, q := range []*pb.CreatePolicyRequest{
			{Scope: "client", Algorithm: "fixed_window", RateLimit: 20},
			{Scope: "region", Algorithm: "fixed_window", RateLimit: 10},
			{Scope: "resource", Algorithm: "concurrency", RateLimit: 30},
		} {
			q.Name = q.Scope
			q.TimeWindow = 3600
			p, err := pb.NewPoliciesClient(c.Conn).CreatePolicy(t.Context(), q)
			r.must(p, err)
			r.q.Policies = append(r.q.Policies, p.PolicyId)
			r.must(pb.NewPoliciesClient(c.Conn).AssignClients(t.Context(), &pb.AssignClientsRequest{PolicyId: p.PolicyId, ClientIds: []string{"*"}}))
		}

		test(r)
	})
}

func (r *splitRig) must(_ any, err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func usageOf(states []*pb.LimitState) string {
	used := make(map[string]uint32)
	for _, s := range states {
		used[s.Scope] = s.CurrentUsage
	}
	return fmt.Sprint(len(states), " limits: ", used["client"], used["region"], used["resource"])
}

func (r *splitRig) wantUsed(want string) {
	r.t.Helper()
	peek, err := r.api.Peek(r.t.Context(), r.q)
	if got := usageOf(peek.GetLimits()); got != "3 limits: "+want {
		r.t.Fatalf("got usage of %s, error %v; want %s", got, err, want)
	}
}

func (r *splitRig) reserve() string {
	a, err := r.api.Reserve(r.t.Context(), &pb.ReserveRequest{Check: r.q})
	r.must(a, err)
	return a.ReservationId
}

// frame sends an operation to shard 1, as an SDK does that knows of no split.
func (r *splitRig) frame(seq uint64, method uint32, q, answer proto.Message) error {
	body, err := proto.Marshal(q)
	r.must(body, err)

	a := r.Frames(&corepb.PackedFrame{
		Client: []byte("0123456789abcdef"), Shard: 1, Seq: seq, DeadlineMs: int64(servetest.Now()) + 10_000, Query: method >= serve.FirstQuery,
		Ops: servetest.Packed(&corepb.Op{Type: limits.TypeID, Method: method, Request: body}),
	})[0]
	if a.Error != nil || a.Results[0].Code != 0 {
		return fmt.Errorf("%v", a)
	}
	return proto.Unmarshal(a.Results[0].Response, answer)
}

// send sends an operation in a frame, with an idempotency key, or with neither.
func (r *splitRig) send(via string, op splitOp) error {
	ctx := r.t.Context()
	switch via {
	case "frame":
		return r.frame(1, op.number, op.request, op.answer)
	case "key":
		ctx = metadata.AppendToOutgoingContext(ctx, serve.HeaderIdempotency, "k")
	}

	proto.Reset(op.answer)
	return r.Conn.Invoke(ctx, "/holdfast.v1.Limits/"+op.method, op.request, op.answer)
}

type splitOp struct {
	method          string
	number          uint32
	request, answer proto.Message
	right           func() bool // reports whether the response is right
	verify          func()      // checks the counters at the end
}

var splitOps = map[string]func(*splitRig) splitOp{
	"check": func(r *splitRig) splitOp {
		a := &pb.CheckResponse{}
		return splitOp{"Check", methodCheck, r.q, a, func() bool { return a.Allowed && usageOf(a.Limits) == "3 limits: 3 3 3" }, func() {
			r.wantUsed("3 3 3")
			time.Sleep(2 * reserveTTL) // tokens that were not confirmed come back
			r.must(r.api.Release(r.t.Context(), &pb.ReleaseRequest{ReleaseToken: a.ReleaseToken}))
			r.wantUsed("3 3 0")
		}}
	},
	"denial": func(r *splitRig) splitOp {
		a := &pb.CheckResponse{}
		r.q.Weight = proto.Uint32(11)
		return splitOp{"Check", methodCheck, r.q, a, func() bool { return !a.Allowed && usageOf(a.Limits) == "3 limits: 0 0 0" }, func() { r.wantUsed("0 0 0") }}
	},
	"reserve": func(r *splitRig) splitOp {
		a := &pb.ReserveResponse{}
		return splitOp{"Reserve", 3, &pb.ReserveRequest{Check: r.q}, a, func() bool { return usageOf(a.Check.Limits) == "3 limits: 3 3 3" }, func() {
			r.wantUsed("3 3 3")
			r.must(r.api.Refund(r.t.Context(), &pb.RefundRequest{ReservationId: a.ReservationId}))
			r.wantUsed("0 0 0")
		}}
	},
	"commit": func(r *splitRig) splitOp { return commitOp(r, r.reserve()) },
	"record": func(r *splitRig) splitOp {
		q := &pb.RecordRequest{ClientId: r.q.ClientId, Region: r.q.Region, Resource: r.q.Resource, Tokens: 4}
		a := &pb.RecordResponse{}
		return splitOp{"Record", methodRecord, q, a, func() bool { return usageOf(a.Limits) == "3 limits: 4 4 0" }, func() { r.wantUsed("4 4 0") }}
	},
	"reset": func(r *splitRig) splitOp {
		r.reserve()
		q := &pb.LimitResetRequest{ClientId: r.q.ClientId, Region: r.q.Region, Resource: r.q.Resource}
		a := &pb.LimitResetResponse{}
		return splitOp{"Reset", 2, q, a, func() bool { return a.Reset_ == 3 }, func() { r.wantUsed("0 0 0") }}
	},
	"peek": func(r *splitRig) splitOp {
		r.reserve()
		a := &pb.CheckResponse{}
		return splitOp{"Peek", methodPeek, r.q, a, func() bool { return usageOf(a.Limits) == "3 limits: 3 3 3" }, func() { r.wantUsed("3 3 3") }}
	},
}

func commitOp(r *splitRig, token string) splitOp {
	q := &pb.CommitRequest{ReservationId: token, Actual: proto.Uint32(5)}
	a := &pb.CommitResponse{}
	return splitOp{"Commit", 4, q, a, func() bool { return a.Charged == 2 && a.Refunded == 3 }, func() { r.wantUsed("5 5 0") }}
}

func (r *splitRig) wantAnswer(attempt, via string, op splitOp) {
	r.t.Helper()
	if err := r.send(via, op); err != nil || !op.right() {
		r.t.Fatalf("%s: got %v, error %v", attempt, op.answer, err)
	}
}

// atEachStep runs test for each operation and the steps from 1, until it reports that the step was not reached.
func atEachStep(t *testing.T, layouts []layout, vias []string, test func(r *splitRig, via string, op splitOp, step int) bool) {
	for name, prepare := range splitOps {
		for _, at := range layouts {
			for _, via := range vias {
				for step, reached := 1, true; reached; step++ {
					reached = false
					t.Run(fmt.Sprint(name, at, via, step), func(t *testing.T) {
						withSplitRig(t, at, func(r *splitRig) {
							op := prepare(r)
							reached = test(r, via, op, step)
							op.verify()
						})
					})
				}
			}
		}
	}
}

func TestSplitAtAnyStepChangesNoResult(t *testing.T) {
	atEachStep(t, []layout{separated, moved, spread}, []string{"plain", "key", "frame"}, func(r *splitRig, via string, op splitOp, step int) bool {
		fired := r.SplitBefore(step)
		r.wantAnswer("first attempt", via, op)
		reached := fired()
		r.BeforeStep(0, nil)

		r.SplitAll()
		if via != "plain" {
			r.SetTopology(r.Map)
			r.wantAnswer("retry with the old topology", via, op)
			r.Publish()
			r.wantAnswer("retry with the new topology", via, op)
		}
		return reached
	})
}

func TestRetryWithAnotherTopologyCompletesAFailedAttempt(t *testing.T) {
	for name, splitFirst := range map[string]bool{"older": true, "newer": false} {
		t.Run(name, func(t *testing.T) {
			atEachStep(t, []layout{separated, spread}, []string{"key"}, func(r *splitRig, via string, op splitOp, step int) bool {
				if r.q.GetWeight() > 10 { // a denied retry may leave reservations to expire, even without a split
					return false
				}

				if splitFirst {
					r.SplitAll()
					r.Publish()
				}

				fired := r.BeforeStep(step, func(shard uint32) { r.Shard(shard).FailNext(servetest.Lost) })
				_ = r.send(via, op)
				reached := fired()

				r.BeforeStep(0, nil)
				if r.SetTopology(r.Map); !splitFirst {
					r.SplitAll()
					r.Publish()
				}

				r.wantAnswer("retry", via, op)
				return reached
			})
		})
	}
}

func TestNodeThatMissedASplitFindsMovedCounters(t *testing.T) {
	for name, prepare := range splitOps {
		t.Run(name, func(t *testing.T) {
			withSplitRig(t, separated, func(r *splitRig) {
				op := prepare(r)
				r.SplitAll()
				r.wantAnswer("first attempt", "plain", op)
				op.verify()
			})
		})
	}
}

func TestFailedRetryAfterASplitDoesNotClaimThatNothingWasTaken(t *testing.T) {
	withSplitRig(t, separated, func(r *splitRig) {
		c := serve.Framed(r, serve.Who{Frame: &corepb.PackedFrame{Client: make([]byte, 16), DeadlineMs: int64(servetest.Now()) + 1000}})
		check := func(ctx context.Context) (decision, error) {
			p := &plan{weight: 1, matches: r.twoMatches()}
			r.must(nil, (&service{node: r}).groupByShard(p))
			return decide(ctx, p, c)
		}

		r.must(check(r.t.Context()))
		r.Shard(r.Split(1)).FailNext(servetest.Rejected)
		r.Shard(1).FailNext(servetest.Rejected)

		r.Publish()
		if _, err := check(r.t.Context()); serve.KindOf(err) != serve.OutcomeUnknown {
			r.t.Errorf("got %v, want OUTCOME_UNKNOWN", err)
		}
	})
}

func (r *splitRig) twoMatches() []policy.Match {
	return []policy.Match{{Limit: limitIn(1), RoutingKey: "client:" + r.q.ClientId}, {Limit: limitIn(2), RoutingKey: "region:" + r.q.Region}}
}

func TestEnvoyCountsOnceAcrossASplit(t *testing.T) {
	for _, weights := range [][]uint32{{2, 2}, {2, 3}} {
		for step := 1; step <= 4; step++ {
			withSplitRig(t, separated, func(r *splitRig) {
				r.SplitBefore(step)
				for n := uint32(1); n <= 3; n++ {
					got, err := envoyCounters{&service{node: r}}.Take(r.t.Context(), weights, r.twoMatches())
					if err != nil || got[0].Used != n*weights[0] || got[1].Used != n*weights[1] {
						r.t.Fatalf("split before step %d: got %v, %v; want %d times %v in use", step, got, err, n, weights)
					}
					time.Sleep(2 * reserveTTL)
				}
			})
		}
	}
}

func TestLeaseIsReturnedAfterASplit(t *testing.T) {
	for _, published := range []bool{false, true} {
		withSplitRig(t, moved, func(r *splitRig) {
			check := &pb.CheckRequest{ClientId: r.q.ClientId, Policies: r.q.Policies[:1]}
			a := &pb.LeaseResponse{}
			r.must(nil, r.frame(1, methodLease, &pb.LeaseRequest{Check: check, Want: 8, TtlMs: 1000}, a))
			if r.SplitAll(); published {
				r.Publish()
			}

			q := &pb.LeaseRequest{Check: check, Want: 4, TtlMs: 1000, Returns: []*pb.LeaseReturn{{LeaseId: a.LeaseId, Unused: 7}}}
			for range 2 {
				if err := r.frame(2, methodLease, q, a); err != nil || a.Granted != 4 {
					r.t.Errorf("got %v, %v; want 4 tokens", a, err)
				}
			}

			r.wantUsed("5 0 0")
		})
	}
}

func TestFrameForAFormerShardKeepsItsOrder(t *testing.T) {
	withSplitRig(t, moved, func(r *splitRig) {
		child := r.Split(1)
		r.Publish()
		body, err := proto.Marshal(r.q)
		r.must(body, err)

		for _, test := range []struct {
			method uint32
			want   []string
		}{{methodCheck, []string{"3 3 3", "6 6 6"}}, {methodPeek, []string{"6 6 6", "6 6 6"}}} {
			op := &corepb.Op{Type: limits.TypeID, Method: test.method, Request: body}
			a := r.Frames(&corepb.PackedFrame{
				Client: []byte("0123456789abcdef"), Shard: 1, Seq: 1, Query: test.method == methodPeek, Ops: servetest.Packed(op, op),
			})[0]
			if a.Error != nil {
				r.t.Fatal(a.Error)
			}

			for i, want := range test.want {
				got := &pb.CheckResponse{}
				at := a.Results[i].Forwarded
				r.must(got, proto.Unmarshal(a.Results[i].Response, got))
				if usageOf(got.Limits) != "3 limits: "+want || at.GetShard() != child || int(at.Position) != i {
					r.t.Errorf("method %d: got %s from %v, want %s from position %d in shard %d", test.method, usageOf(got.Limits), at, want, i, child)
				}
			}
		}
	})
}
