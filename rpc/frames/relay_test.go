package frames

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// leaderTime is the shard time at the leader behind a relayNode.
const leaderTime = 10_000_000

// relayNode is a node without replicas, in a cluster that has only shard 1.
type relayNode struct {
	serve.Node
	now      fsm.Time // the node's own clock
	code     fsm.Code // of the leader's outcome
	err      error    // of Propose
	proposed []fsm.Frame
}

func (*relayNode) Replica(uint32) (serve.Replica, bool) { return nil, false }

func (*relayNode) Leader(uint32) (string, uint64, bool) { return "", 0, false }

func (*relayNode) Topology() *catalog.Topology {
	return &catalog.Topology{Shards: []catalog.Shard{{ID: 1}}}
}

func (n *relayNode) Now(uint32) fsm.Time { return n.now }

func (*relayNode) Query(_ context.Context, _ uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return make([]fsm.Result, len(calls)), fsm.Applied{Time: leaderTime}, nil
}

func (n *relayNode) Propose(_ context.Context, _ uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	n.proposed = append(n.proposed, *f)
	return fsm.FrameOutcome{Code: n.code, Results: make([]fsm.Result, len(f.Calls))}, n.err
}

// relayedFrame returns a frame with one command, which is rejected on its own and so becomes a no-op.
func relayedFrame() *pb.PackedFrame {
	return &pb.PackedFrame{Client: clientID, Shard: 1, Seq: 5, AckUpTo: 3, DeadlineMs: leaderTime + 1000, Ops: packed(&pb.Op{}), Relay: true}
}

// exchange sends one frame to a node and returns the response.
func exchange(t *testing.T, n serve.Node, req *pb.PackedFrame) (resp *pb.FrameResponse) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := newFakeStream(ctx, 1)
		srv := newServer(t, n)
		done := make(chan error)
		go func() { done <- srv.Frames(s) }()

		s.frames <- req
		resp = <-s.responses

		cancel()
		<-done
		srv.Wait()
	})
	return resp
}

func TestRelayedFrameKeepsTheIdentityOfItsClient(t *testing.T) {
	n := &relayNode{now: leaderTime}
	req := relayedFrame()
	if resp := exchange(t, n, req); resp.Error != nil || len(resp.Results) != 1 {
		t.Fatalf("got %v, want one result", resp)
	}

	f := n.proposed[0]
	if f.Client != [16]byte(clientID) || f.Seq != 5 || f.AckUpTo != 3 || int64(f.Deadline) != req.DeadlineMs {
		t.Errorf("proposed %+v for %v", f, req)
	}
	if f.Fingerprint != fingerprint(req) || !f.FromSDK() {
		t.Errorf("got the fingerprint %d, want %d as at the leader", f.Fingerprint, fingerprint(req))
	}
}

func TestFramesThatAreNotRelayed(t *testing.T) {
	for name, change := range map[string]func(*pb.PackedFrame){
		"the client does not ask for it": func(req *pb.PackedFrame) { req.Relay = false },
		"it has no deadline":             func(req *pb.PackedFrame) { req.DeadlineMs = 0 },
		"the shard does not exist":       func(req *pb.PackedFrame) { req.Shard = 2 },
	} {
		n := &relayNode{now: leaderTime}
		req := relayedFrame()
		change(req)

		if resp := exchange(t, n, req); resp.Error.GetReason() != pb.FrameError_REASON_NOT_LEADER || len(n.proposed) > 0 {
			t.Errorf("%s: got %v and %d proposals, want NOT_LEADER and none", name, resp, len(n.proposed))
		}
	}
}

func TestRelayUsesTheTimeOfTheLeader(t *testing.T) {
	n := &relayNode{now: 1} // hours behind
	if resp := exchange(t, n, &pb.PackedFrame{Client: clientID, Shard: 1, Query: true, Relay: true}); resp.ShardTimeMs != leaderTime {
		t.Errorf("got %v for a frame without operations, want the time %d", resp, leaderTime)
	}

	for deadline, want := range map[int64]fsm.Time{leaderTime + 1000: leaderTime + 1000, 2 * leaderTime: expiredDeadline} {
		req := relayedFrame()
		req.DeadlineMs = deadline
		exchange(t, n, req)

		if got := n.proposed[len(n.proposed)-1].Deadline; got != want {
			t.Errorf("the deadline %d was proposed as %d, want %d", deadline, got, want)
		}
	}
}

func TestRelayReportsNoEffectOnlyIfNoCopyCanBeExecuted(t *testing.T) {
	for _, test := range []struct {
		node relayNode
		want pb.FrameError_Reason
	}{
		{relayNode{err: fsm.ErrNotLeader}, pb.FrameError_REASON_NOT_LEADER},
		{relayNode{err: fsm.ErrOverloaded}, pb.FrameError_REASON_OVERLOADED},
		{relayNode{code: fsm.Expired}, pb.FrameError_REASON_EXPIRED},
		{relayNode{err: fmt.Errorf("shard 1: %w", fsm.ErrOutcomeUnknown)}, pb.FrameError_REASON_UNKNOWN_OUTCOME},
		{relayNode{code: fsm.WindowFull}, pb.FrameError_REASON_UNKNOWN_OUTCOME},
		{relayNode{code: fsm.Exhausted}, pb.FrameError_REASON_UNKNOWN_OUTCOME},
	} {
		if got := exchange(t, &test.node, relayedFrame()).Error.GetReason(); got != test.want {
			t.Errorf("got %v for the code %v and the error %v, want %v", got, test.node.code, test.node.err, test.want)
		}
	}
}
