package frames

import (
	"context"
	"fmt"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file relays frames for clients that cannot reach a shard's leader.
//
// The node treats such a frame like any other: it authorizes, charges and plans the operations, and builds the response. Only the
// proposal or query goes to the leader, through the router that also serves REST calls. The proposal has the client's ID, sequence
// number and deadline, so the shard deduplicates it together with the copies that took other paths. It cannot loop, because a node
// never forwards a proposal that it received from a peer.

// relayTimeout is how long a node waits for the leader. It outlasts an election, and leaves the client time to try another node.
const relayTimeout = 5 * time.Second

// timeQuery is a query that every shard can serve. It is sent for the shard time of its response.
var timeQuery = fsm.Call{Op: fsm.OpSplitState}

// mayRelay reports whether a frame for a shard that this node does not lead is relayed.
func (srv *Server) mayRelay(req *pb.PackedFrame) bool {
	// The client must have set the deadline. If this node did, it could be suspended with a frame in its socket buffer, and later give
	// that frame a fresh deadline although the shard has executed and forgotten another copy.
	if !req.Relay || (!req.Query && req.DeadlineMs == 0) {
		return false
	}

	t := srv.node.Topology()
	return t != nil && t.HasShard(req.Shard)
}

// admitRelayed is the counterpart of admit for a frame of commands that will be relayed. Load shedding is left to the leader.
func (s *stream) admitRelayed(req *pb.PackedFrame) bool {
	if !s.principal.ReadOnly() {
		return true
	}

	// Every node can relay, so they divide the rate limit among them.
	nodes := len(s.server.node.Topology().Members())
	if !s.server.readOnly.allow(req.Shard, nodes) {
		s.reject(req, pb.FrameError_REASON_OVERLOADED, fsm.ErrOverloaded.Error())
		return false
	}
	return true
}

// relayCommands proposes a prepared frame at the shard's leader and responds to it. It continues even if the stream ends, because
// operations that have started must run to completion.
func (s *stream) relayCommands(req *pb.PackedFrame, w *work, start time.Time) {
	// The context has no principal, or Node.Propose would reject a public client's whole frame where prepare rejects single operations.
	// Moved operations are forwarded by handleOutcome.
	ctx, cancel := context.WithTimeout(serve.NoForward(w.callers.Context(context.Background())), relayTimeout)
	defer cancel()

	// This node's clock may be behind, so only the leader's time shows that a deadline is too far ahead.
	if isTooFarAhead(req.DeadlineMs, s.server.node.Now(req.Shard)) {
		_, applied, err := s.server.node.Query(ctx, req.Shard, []fsm.Call{timeQuery})
		if err != nil {
			s.abandon(req, w, pb.FrameError_REASON_NOT_LEADER, err.Error())
			return
		}

		if isTooFarAhead(req.DeadlineMs, applied.Time) {
			req.DeadlineMs = expiredDeadline
			w.frame.Deadline = expiredDeadline
		}
	}

	// The router may send several copies. A temporary rejection of one does not keep the others from being executed.
	out, err := s.server.node.Propose(ctx, req.Shard, &w.frame)
	if out.Code == fsm.WindowFull || out.Code == fsm.Exhausted || out.Code == fsm.Restoring {
		err = fmt.Errorf("%w: %s", fsm.ErrOutcomeUnknown, out.Message)
	}

	s.handleOutcome(req, w, out, err, start)
}

// querier runs linearizable queries in one shard. It is the leader's serve.Replica, or a remoteShard.
type querier interface {
	Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
}

// remoteShard is a shard that another node leads.
type remoteShard struct {
	node serve.Node
	id   uint32
}

// Query implements querier.
func (r remoteShard) Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	ctx, cancel := context.WithTimeout(serve.NoForward(ctx), relayTimeout)
	defer cancel()
	return r.node.Query(ctx, r.id, calls)
}
