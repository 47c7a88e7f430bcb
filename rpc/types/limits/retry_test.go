package limits

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// Policies, and therefore the shards involved in a check, can change between a request and its retry. The retry must not take
// more tokens, and must return the first result.
func TestRetryAfterPolicyChangeTakesNoMoreTokens(t *testing.T) {
	tests := map[string]struct {
		first, again []uint32 // groups of the limits
		fault        fault    // fault injected into group 2 in the first attempt
		used         [2]uint32
	}{
		"additional limit":                    {[]uint32{1}, []uint32{1, 2}, noFault, [2]uint32{weight, 0}},
		"removed limit":                       {[]uint32{1, 2}, []uint32{1}, noFault, [2]uint32{weight, weight}},
		"removed limit after a refusal":       {[]uint32{1, 2}, []uint32{1}, rejected, [2]uint32{weight, 0}},
		"removed limit after unknown outcome": {[]uint32{1, 2}, []uint32{1}, lost, [2]uint32{weight, 0}},
	}

	planFor := func(groups []uint32) *plan {
		all := make([]limits.Limit, len(groups))
		for i, id := range groups {
			all[i] = limitIn(id)
		}
		return planOf(weight, all...)
	}

	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			g := newFakeShards(t, 1, 2)
			g.fault = func(_ int, group uint32) fault {
				if group == 2 {
					return tt.fault
				}
				return noFault
			}

			first, err := decide(servetest.Context(t), planFor(tt.first), g.frameCaller(1))
			if (err == nil) != (tt.fault == noFault) {
				t.Fatalf("first attempt: got error %v with fault %d", err, tt.fault)
			}

			for range 3 {
				d, err := decide(servetest.Context(t), planFor(tt.again), g.frameCaller(1))
				if err != nil || !d.allowed || len(d.holds) != 0 {
					t.Fatalf("retry: got %+v, error %v; want allowed without holds", d, err)
				}
				if tt.fault == noFault && len(first.results) < len(tt.again) && !slices.Equal(d.results, first.results) {
					t.Errorf("retry: got results %+v, want %+v", d.results, first.results)
				}
				if used := [2]uint32{g.used(1, limitIn(1)), g.used(2, limitIn(2))}; used != tt.used {
					t.Fatalf("got %v tokens in use, want %v", used, tt.used)
				}
			}
		})

		t.Run(name+", reservation", func(t *testing.T) {
			g := newFakeShards(t, 1, 2)
			g.fault = func(_ int, group uint32) fault {
				if group == 2 {
					return tt.fault
				}
				return noFault
			}

			_, _ = coordinate(servetest.Context(t), planFor(tt.first), time.Minute, g.frameCaller(1))
			g.fault = func(int, uint32) fault { return noFault }
			d, err := coordinate(servetest.Context(t), planFor(tt.again), time.Minute, g.frameCaller(1))
			if err != nil || len(d.holds) == 0 {
				t.Fatalf("retry: got %+v, error %v; want a reservation", d, err)
			}

			for i := range d.holds {
				if _, err := g.settleHold(&d.holds[i], 0); err != nil {
					t.Errorf("settle the reservation in group %d: %v", d.holds[i].group, err)
				}
			}
		})
	}
}

// The shard stores the results of a frame's first execution, so a retried frame takes no more tokens even if the policies
// have changed.
func TestRetriedFrameAfterPolicyChangeTakesNoMoreTokens(t *testing.T) {
	g := newFakeShards(t, 1, 2)
	_, empty := newPolicies(t)
	resolver, err := policy.New(empty)
	if err != nil {
		t.Fatal(err)
	}

	service := &service{node: g, resolver: resolver}

	// send sends a frame to shard 1 several times. The limits that apply are different each time. It returns the number
	// of limits in each response.
	send := func(seq uint64, tries ...[]limits.Limit) (rows []int) {
		for _, all := range tries {
			w := serve.RequestIdentity{Principal: access.Unrestricted(access.LocalName), Frame: &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1, Seq: seq, DeadlineMs: int64(g.now) + 10_000}}
			b := service.batch(1, stubBatch{}).(*checkBatch)
			b.ops[0] = check{plan: planOf(weight, all...), who: w}
			call := fsm.Noop()

			for i := range b.ops[0].plan.matches {
				b.ops[0].plan.matches[i].Policy = &catalog.Policy{}
			}

			if len(all) == 1 {
				call = b.ops[0].plan.take()
			}

			out, err := g.Propose(servetest.Context(t), 1, &fsm.Frame{Client: [16]byte(w.Frame.Client), Seq: seq, Deadline: fsm.Time(w.Frame.DeadlineMs), Calls: []fsm.Call{call}})
			if err != nil {
				t.Fatal(err)
			}

			d := serve.StepResult{Result: out.Results[0], ExecutedAt: out.Time, Replayed: out.Replayed}
			resp := &pb.CheckResponse{}
			body, later, err := b.FastPath(nil, 0, d)
			if err == nil && later {
				var m proto.Message
				if m, err = b.SlowPath(servetest.Context(t), 0, d); err == nil {
					resp = m.(*pb.CheckResponse)
				}
			} else if err == nil {
				err = proto.Unmarshal(body, resp)
			}

			if err != nil || !resp.Allowed {
				t.Fatalf("frame %d: got %v, error %v; want allowed", seq, resp, err)
			}
			rows = append(rows, len(resp.Limits))
		}

		return rows
	}

	one, both := []limits.Limit{limitIn(1)}, []limits.Limit{limitIn(1), limitIn(2)}
	if rows := send(1, one, both, nil); !slices.Equal(rows, []int{1, 1, 1}) {
		t.Errorf("one limit first: got %v limits in the responses, want 1 each", rows)
	}

	if a, b := g.used(1, limitIn(1)), g.used(2, limitIn(2)); a != weight || b != 0 {
		t.Errorf("one limit first: got %d and %d tokens in use, want %d and 0", a, b, weight)
	}
	if rows := send(2, both, one); !slices.Equal(rows, []int{2, 1}) {
		t.Errorf("both limits first: got %v limits in the responses, want 2 and 1", rows)
	}
	if a, b := g.used(1, limitIn(1)), g.used(2, limitIn(2)); a != 2*weight || b != weight {
		t.Errorf("both limits first: got %d and %d tokens in use, want %d and %d", a, b, 2*weight, weight)
	}
}
