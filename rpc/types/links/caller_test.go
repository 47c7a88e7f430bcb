package links

import (
	"context"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// fingerprintRecorder is a fake node that records the request fingerprint (hash) of each proposed frame.
type fingerprintRecorder struct {
	serve.Node
	seen map[uint64]bool
}

func (fingerprintRecorder) ShardOf(string) (uint32, bool)         { return 1, true }
func (fingerprintRecorder) Now(uint32) fsm.Time                   { return 0 }
func (fingerprintRecorder) Replica(uint32) (serve.Replica, bool)  { return nil, false }
func (fingerprintRecorder) CatchUp(context.Context, uint32) error { return nil }

func (fingerprintRecorder) Topology() *catalog.Topology {
	return &catalog.Topology{Shards: []catalog.Shard{{ID: 1, Last: catalog.NumSlots - 1}}}
}

func (n fingerprintRecorder) Propose(_ context.Context, _ uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	n.seen[f.Fingerprint] = true
	return fsm.FrameOutcome{}, nil
}

func TestPasswordFingerprintDependsOnIdempotencyKey(t *testing.T) {
	n := fingerprintRecorder{seen: make(map[uint64]bool)}
	s := &service{node: n}
	for _, password := range []string{"x", "y"} {
		create := &pb.CreateRequest{Password: password}
		for _, req := range []proto.Message{create, &pb.UpdateRequest{Password: &password}, &pb.CreateBatchRequest{Links: []*pb.CreateRequest{create}}} {
			before := len(n.seen)
			for _, key := range []string{"a", "b", "a"} {
				if _, err := s.callerOf(withIdempotencyKey(t.Context(), key), req); err != nil {
					t.Fatal(err)
				}
			}

			if got := len(n.seen) - before; got != 2 {
				t.Errorf("%T with password %s: got %d new fingerprints for two keys, want 2", req, password, got)
			}
		}
	}
}
