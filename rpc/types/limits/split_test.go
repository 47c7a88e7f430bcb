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
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// layout specifies where the counters for client, region and resource are stored. Each shard's range of hash slots is divided into
// two halves, and each element is the index of such a half: shard 1 has halves 0 and 1, shard 2 has halves 2 and 3. A split moves
// the upper half to a new shard.
type layout [3]int

var (
	layoutSeparated = layout{1, 0, 1} // one shard before the split, two afterwards
	layoutMoved     = layout{1, 1, 1} // all counters move to the new shard
	layoutSpread    = layout{1, 0, 3} // two shards before the split, three afterwards
)

// splitRig is a cluster with three limits for one request. The limit for the resource is a concurrency limit.
type splitRig struct {
	*servetest.Cluster
	t   *testing.T
	api pb.LimitsClient
	req *pb.CheckRequest
}

// valueIn returns a client, region or resource name (depending on scope) that hashes to the given half of a shard; see layout.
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

		rig := &splitRig{Cluster: c, t: t, api: pb.NewLimitsClient(c.Conn), req: &pb.CheckRequest{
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
			rig.must(p, err)
			rig.req.Policies = append(rig.req.Policies, p.PolicyId)
			rig.must(pb.NewPoliciesClient(c.Conn).AssignClients(t.Context(), &pb.AssignClientsRequest{PolicyId: p.PolicyId, ClientIds: []string{"*"}}))
		}

		test(rig)
	})
}

func (rig *splitRig) must(_ any, err error) {
	rig.t.Helper()
	if err != nil {
		rig.t.Fatal(err)
	}
}

func usageOf(states []*pb.LimitState) string {
	used := make(map[string]uint32)
	for _, s := range states {
		used[s.Scope] = s.CurrentUsage
	}
	return fmt.Sprint(len(states), " limits: ", used["client"], used["region"], used["resource"])
}

func (rig *splitRig) wantUsed(want string) {
	rig.t.Helper()
	peek, err := rig.api.Peek(rig.t.Context(), rig.req)
	if got := usageOf(peek.GetLimits()); got != "3 limits: "+want {
		rig.t.Fatalf("got usage of %s, error %v; want %s", got, err, want)
	}
}

func (rig *splitRig) reserve() string {
	resp, err := rig.api.Reserve(rig.t.Context(), &pb.ReserveRequest{Check: rig.req})
	rig.must(resp, err)
	return resp.ReservationId
}

// frame sends an operation to shard 1, like an SDK whose topology predates the split.
func (rig *splitRig) frame(seq uint64, method uint32, req, resp proto.Message) error {
	body, err := proto.Marshal(req)
	rig.must(body, err)

	frameResp := rig.Frames(&corepb.PackedFrame{
		Client: []byte("0123456789abcdef"), Shard: 1, Seq: seq, DeadlineMs: int64(servetest.Now()) + 10_000, Query: method >= serve.FirstQuery,
		Ops: servetest.Packed(&corepb.Op{Type: limits.TypeID, Method: method, Request: body}),
	})[0]
	if frameResp.Error != nil || frameResp.Results[0].Code != 0 {
		return fmt.Errorf("%v", frameResp)
	}
	return proto.Unmarshal(frameResp.Results[0].Response, resp)
}

// send sends an operation in a frame, with an idempotency key, or with neither.
func (rig *splitRig) send(via string, op splitOp) error {
	ctx := rig.t.Context()
	switch via {
	case "frame":
		return rig.frame(1, op.methodNumber, op.request, op.response)
	case "key":
		ctx = metadata.AppendToOutgoingContext(ctx, options.HeaderKey, "k")
	}

	proto.Reset(op.response)
	return rig.Conn.Invoke(ctx, "/holdfast.v1.Limits/"+op.method, op.request, op.response)
}

// splitOp is an operation under test, with its expectations.
type splitOp struct {
	method            string
	methodNumber      uint32
	request, response proto.Message
	responseOK        func() bool // reports whether the response is as expected
	verify            func()      // checks the counters at the end
}

var splitOps = map[string]func(*splitRig) splitOp{
	"check": func(rig *splitRig) splitOp {
		resp := &pb.CheckResponse{}
		return splitOp{"Check", methodCheck, rig.req, resp, func() bool { return resp.Allowed && usageOf(resp.Limits) == "3 limits: 3 3 3" }, func() {
			rig.wantUsed("3 3 3")
			time.Sleep(2 * reserveTTL) // unconfirmed reservations would expire during this time
			rig.must(rig.api.Release(rig.t.Context(), &pb.ReleaseRequest{ReleaseToken: resp.ReleaseToken}))
			rig.wantUsed("3 3 0")
		}}
	},
	"denial": func(rig *splitRig) splitOp {
		resp := &pb.CheckResponse{}
		rig.req.Weight = proto.Uint32(11)
		return splitOp{"Check", methodCheck, rig.req, resp, func() bool { return !resp.Allowed && usageOf(resp.Limits) == "3 limits: 0 0 0" }, func() { rig.wantUsed("0 0 0") }}
	},
	"reserve": func(rig *splitRig) splitOp {
		resp := &pb.ReserveResponse{}
		return splitOp{"Reserve", 3, &pb.ReserveRequest{Check: rig.req}, resp, func() bool { return usageOf(resp.Check.Limits) == "3 limits: 3 3 3" }, func() {
			rig.wantUsed("3 3 3")
			rig.must(rig.api.Refund(rig.t.Context(), &pb.RefundRequest{ReservationId: resp.ReservationId}))
			rig.wantUsed("0 0 0")
		}}
	},
	"commit": func(rig *splitRig) splitOp { return commitOp(rig, rig.reserve()) },
	"record": func(rig *splitRig) splitOp {
		req := &pb.RecordRequest{ClientId: rig.req.ClientId, Region: rig.req.Region, Resource: rig.req.Resource, Tokens: 4}
		resp := &pb.RecordResponse{}
		return splitOp{"Record", methodRecord, req, resp, func() bool { return usageOf(resp.Limits) == "3 limits: 4 4 0" }, func() { rig.wantUsed("4 4 0") }}
	},
	"reset": func(rig *splitRig) splitOp {
		rig.reserve()
		req := &pb.LimitResetRequest{ClientId: rig.req.ClientId, Region: rig.req.Region, Resource: rig.req.Resource}
		resp := &pb.LimitResetResponse{}
		return splitOp{"Reset", 2, req, resp, func() bool { return resp.Reset_ == 3 }, func() { rig.wantUsed("0 0 0") }}
	},
	"peek": func(rig *splitRig) splitOp {
		rig.reserve()
		resp := &pb.CheckResponse{}
		return splitOp{"Peek", methodPeek, rig.req, resp, func() bool { return usageOf(resp.Limits) == "3 limits: 3 3 3" }, func() { rig.wantUsed("3 3 3") }}
	},
}

func commitOp(rig *splitRig, token string) splitOp {
	req := &pb.CommitRequest{ReservationId: token, Actual: proto.Uint32(5)}
	resp := &pb.CommitResponse{}
	return splitOp{"Commit", 4, req, resp, func() bool { return resp.Charged == 2 && resp.Refunded == 3 }, func() { rig.wantUsed("5 5 0") }}
}

func (rig *splitRig) wantResponse(attempt, via string, op splitOp) {
	rig.t.Helper()
	if err := rig.send(via, op); err != nil || !op.responseOK() {
		rig.t.Fatalf("%s: got %v, error %v", attempt, op.response, err)
	}
}

// atEachStep runs test for each operation, layout and transport (see send) with step = 1, 2, ... until test reports
// that the operation finished before that step.
func atEachStep(t *testing.T, layouts []layout, vias []string, test func(rig *splitRig, via string, op splitOp, step int) bool) {
	for name, prepare := range splitOps {
		for _, at := range layouts {
			for _, via := range vias {
				for step, reached := 1, true; reached; step++ {
					reached = false
					t.Run(fmt.Sprint(name, at, via, step), func(t *testing.T) {
						withSplitRig(t, at, func(rig *splitRig) {
							op := prepare(rig)
							reached = test(rig, via, op, step)
							op.verify()
						})
					})
				}
			}
		}
	}
}

func TestSplitAtAnyStepChangesNoResult(t *testing.T) {
	atEachStep(t, []layout{layoutSeparated, layoutMoved, layoutSpread}, []string{"plain", "key", "frame"}, func(rig *splitRig, via string, op splitOp, step int) bool {
		fired := rig.SplitBefore(step)
		rig.wantResponse("first attempt", via, op)
		reached := fired()
		rig.BeforeStep(0, nil)

		rig.SplitAll()
		if via != "plain" {
			rig.SetTopology(rig.InitialTopology)
			rig.wantResponse("retry with the old topology", via, op)
			rig.PublishTopology()
			rig.wantResponse("retry with the new topology", via, op)
		}
		return reached
	})
}

func TestRetryWithDifferentTopologyCompletesFailedAttempt(t *testing.T) {
	for name, splitFirst := range map[string]bool{"older": true, "newer": false} {
		t.Run(name, func(t *testing.T) {
			atEachStep(t, []layout{layoutSeparated, layoutSpread}, []string{"key"}, func(rig *splitRig, via string, op splitOp, step int) bool {
				if rig.req.GetWeight() > 10 { // a denied retry may leave reservations to expire, even without a split
					return false
				}

				if splitFirst {
					rig.SplitAll()
					rig.PublishTopology()
				}

				fired := rig.BeforeStep(step, func(shard uint32) { rig.Shard(shard).FailNext(servetest.Lost) })
				_ = rig.send(via, op)
				reached := fired()

				rig.BeforeStep(0, nil)
				if rig.SetTopology(rig.InitialTopology); !splitFirst {
					rig.SplitAll()
					rig.PublishTopology()
				}

				rig.wantResponse("retry", via, op)
				return reached
			})
		})
	}
}

func TestNodeWithStaleTopologyFindsMovedCounters(t *testing.T) {
	for name, prepare := range splitOps {
		t.Run(name, func(t *testing.T) {
			withSplitRig(t, layoutSeparated, func(rig *splitRig) {
				op := prepare(rig)
				rig.SplitAll()
				rig.wantResponse("first attempt", "plain", op)
				op.verify()
			})
		})
	}
}

func TestFailedRetryAfterSplitReturnsOutcomeUnknown(t *testing.T) {
	withSplitRig(t, layoutSeparated, func(rig *splitRig) {
		c := serve.FrameCaller(rig, serve.RequestIdentity{Frame: &corepb.PackedFrame{Client: make([]byte, 16), DeadlineMs: int64(servetest.Now()) + 1000}})
		check := func(ctx context.Context) (decision, error) {
			p := &plan{weight: 1, matches: rig.twoMatches()}
			rig.must(nil, (&service{node: rig}).groupByShard(p))
			return decide(ctx, p, c)
		}

		rig.must(check(rig.t.Context()))
		rig.Shard(rig.Split(1)).FailNext(servetest.Rejected)
		rig.Shard(1).FailNext(servetest.Rejected)

		rig.PublishTopology()
		if _, err := check(rig.t.Context()); serve.KindOf(err) != serve.OutcomeUnknown {
			rig.t.Errorf("got %v, want OUTCOME_UNKNOWN", err)
		}
	})
}

func (rig *splitRig) twoMatches() []policy.Match {
	return []policy.Match{{Limit: limitIn(1), RoutingKey: "client:" + rig.req.ClientId}, {Limit: limitIn(2), RoutingKey: "region:" + rig.req.Region}}
}

func TestEnvoyCountsOnceAcrossSplit(t *testing.T) {
	for _, weights := range [][]uint32{{2, 2}, {2, 3}} {
		for step := 1; step <= 4; step++ {
			withSplitRig(t, layoutSeparated, func(rig *splitRig) {
				rig.SplitBefore(step)
				for n := uint32(1); n <= 3; n++ {
					got, err := envoyCounters{&service{node: rig}}.Take(rig.t.Context(), weights, rig.twoMatches())
					if err != nil || got[0].Used != n*weights[0] || got[1].Used != n*weights[1] {
						rig.t.Fatalf("split before step %d: got %v, %v; want %d times %v in use", step, got, err, n, weights)
					}
					time.Sleep(2 * reserveTTL)
				}
			})
		}
	}
}

func TestLeaseIsReturnedAfterSplit(t *testing.T) {
	for _, published := range []bool{false, true} {
		withSplitRig(t, layoutMoved, func(rig *splitRig) {
			check := &pb.CheckRequest{ClientId: rig.req.ClientId, Policies: rig.req.Policies[:1]}
			resp := &pb.LeaseResponse{}
			rig.must(nil, rig.frame(1, methodLease, &pb.LeaseRequest{Check: check, Want: 8, TtlMs: 1000}, resp))
			if rig.SplitAll(); published {
				rig.PublishTopology()
			}

			req := &pb.LeaseRequest{Check: check, Want: 4, TtlMs: 1000, Returns: []*pb.LeaseReturn{{LeaseId: resp.LeaseId, Unused: 7}}}
			for range 2 {
				if err := rig.frame(2, methodLease, req, resp); err != nil || resp.Granted != 4 {
					rig.t.Errorf("got %v, %v; want 4 tokens", resp, err)
				}
			}

			rig.wantUsed("5 0 0")
		})
	}
}

func TestFrameForwardedAfterSplitKeepsOperationOrder(t *testing.T) {
	withSplitRig(t, layoutMoved, func(rig *splitRig) {
		child := rig.Split(1)
		rig.PublishTopology()
		body, err := proto.Marshal(rig.req)
		rig.must(body, err)

		for _, test := range []struct {
			method uint32
			want   []string
		}{{methodCheck, []string{"3 3 3", "6 6 6"}}, {methodPeek, []string{"6 6 6", "6 6 6"}}} {
			op := &corepb.Op{Type: limits.TypeID, Method: test.method, Request: body}
			resp := rig.Frames(&corepb.PackedFrame{
				Client: []byte("0123456789abcdef"), Shard: 1, Seq: 1, Query: test.method == methodPeek, Ops: servetest.Packed(op, op),
			})[0]
			if resp.Error != nil {
				rig.t.Fatal(resp.Error)
			}

			for i, want := range test.want {
				got := &pb.CheckResponse{}
				at := resp.Results[i].Forwarded
				rig.must(got, proto.Unmarshal(resp.Results[i].Response, got))
				if usageOf(got.Limits) != "3 limits: "+want || at.GetShard() != child || int(at.Position) != i {
					rig.t.Errorf("method %d: got %s from %v, want %s from position %d in shard %d", test.method, usageOf(got.Limits), at, want, i, child)
				}
			}
		}
	})
}
