package limits

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// stubBatch stands in for the batch that handles operations other than checks.
type stubBatch struct{ serve.Batch }

func (stubBatch) Release() {}

// A stale plan in a pooled batch could be applied to another check.
func TestPooledCheckBatchIsCleared(t *testing.T) {
	l := &service{}
	for _, n := range []int{3, 1, 200, 2} {
		b := l.batch(n, stubBatch{}).(*checkBatch)
		if len(b.ops) != n || len(b.plans) != 0 || len(b.bodies) != 0 {
			t.Errorf("batch for %d operations: got %d operations, %d plans and %d bytes; want %d, 0 and 0", n, len(b.ops), len(b.plans), len(b.bodies), n)
		}

		for i := range b.ops {
			if b.ops[i].plan != nil {
				t.Errorf("operation %d of %d already has a plan", i, n)
			}
			b.ops[i].plan = b.plan()
			b.ops[i].plan.weight = uint32(i + 1)
		}

		ops := b.ops
		plans := b.plans

		for i := range ops {
			if ops[i].plan.weight != uint32(i+1) { // plans must not move when others are added
				t.Fatalf("plan %d of %d: got weight %d, want %d", i+1, n, ops[i].plan.weight, i+1)
			}
		}

		b.Release()
		for i := range ops {
			if ops[i].plan != nil || plans[i].weight != 0 {
				t.Errorf("operation %d of %d is not cleared", i, n)
			}
		}
	}
}

// A small frame that reused a large buffer would hold memory that it has not reserved from the memory budget.
func TestLargeBuffersAreNotReused(t *testing.T) {
	b := (&service{}).batch(1, stubBatch{}).(*checkBatch)
	b.bodies = make([]byte, maxPooledBytes+1)
	b.Release()
	if b.bodies != nil {
		t.Errorf("a buffer of %d bytes is kept", cap(b.bodies))
	}
}

func TestExecutedCheckKeepsItsResultAfterPolicyIsDeleted(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	policies := pb.NewPoliciesClient(c.Conn)
	p, err := policies.CreatePolicy(t.Context(), &pb.CreatePolicyRequest{Name: "p", RateLimit: 5, TimeWindow: 60})
	if err != nil {
		t.Fatal(err)
	}

	check, err := proto.Marshal(&pb.CheckRequest{ClientId: "a", Policies: []string{p.PolicyId}})
	if err != nil {
		t.Fatal(err)
	}

	shard := c.ShardForKey("client:a").ID
	send := func(seq uint64) *corepb.OpResult {
		frame := &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: shard, Seq: seq, Ops: servetest.Packed(&corepb.Op{Type: limits.TypeID, Method: methodCheck, Request: check})}
		resp := c.Frames(frame)[0]
		if resp.Error != nil {
			t.Fatal(resp.Error)
		}
		return resp.Results[0]
	}

	first := send(1)
	if _, err := policies.DeletePolicy(t.Context(), &pb.DeletePolicyRequest{PolicyId: p.PolicyId}); err != nil {
		t.Fatal(err)
	}

	if retry := send(1); retry.Code != 0 {
		t.Errorf("retry: got %v, want %v", retry, first)
	}
	if other := send(2); codes.Code(other.Code) != codes.NotFound {
		t.Errorf("new check: got %v, want NOT_FOUND", other)
	}
}
