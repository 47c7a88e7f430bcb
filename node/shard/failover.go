package shard

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Fast failover. When the leader's process has exited, followers need not wait for their heartbeat timeouts. The Raft library
// has no call for this, so a follower delivers two requests to its own instance. First, a heartbeat without a sender makes the
// instance forget its leader, so that it grants votes. Then, after a successful pre-vote, TimeoutNow starts an ordinary
// election.
//
// This affects only liveness. If the leader is in fact alive, the pre-vote fails as long as a majority still hears from it.
// The term does not change, and the next heartbeat restores the leader.

// staggerSteps is how many election attempts fit into one heartbeat timeout. The voters stagger their attempts to avoid split
// votes.
const staggerSteps = 12

// ReportLeaderExit reports that the process of the given replica appears to have exited. If that replica is the leader, an election
// starts early. order lists the remaining voters and must be the same on all of them. ReportLeaderExit returns within one heartbeat
// timeout.
func (g *Group) ReportLeaderExit(replicaID string, order []string) {
	leader, term := g.Leader()
	rank := slices.Index(order, g.cfg.ReplicaID)
	if leader != replicaID || rank < 0 {
		return
	}

	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.Timing.Heartbeat)
	defer cancel()

	anonymous := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}
	if err := g.cfg.DeliverLocal(ctx, &raft.AppendEntriesRequest{RPCHeader: anonymous, Term: term}); err != nil {
		return
	}

	// This replica now grants votes. It starts an election itself only if it is healthy enough to lead.
	if g.unfitToLead() {
		return
	}

	undecided := func() bool {
		leader, now := g.Leader()
		return leader == "" && now == term && g.raft().State() == raft.Follower
	}

	// Even the first voter waits a little, so that the others have forgotten the leader too.
	step := g.cfg.Timing.Heartbeat / staggerSteps
	firstWait := step/4 + time.Duration(rank)*step
	round := time.Duration(len(order)) * step

	for wait := firstWait; !sleep.ClosedWithin(wait, ctx.Done()) && undecided(); wait = round {
		if g.preVote(ctx, term+1, order) && undecided() {
			g.log.Info("the leader's process has exited: starting an election", "leader", replicaID, "term", term+1)
			g.earlyTerm.Store(term + 1)
			_ = g.cfg.DeliverLocal(ctx, &raft.TimeoutNowRequest{RPCHeader: anonymous}) // on failure, the heartbeat timeout starts the election
			return
		}
	}
}

// unfitToLead reports whether this replica is too unhealthy to lead, so that it would transfer leadership as soon as it was elected.
func (g *Group) unfitToLead() bool {
	return g.HasHalted() || g.clockWrong() || g.diskFull()
}

// preVote asks voters whether they would elect this replica in a term, and reports whether a majority of the group would.
func (g *Group) preVote(ctx context.Context, term uint64, voters []string) bool {
	r := g.raft()
	self := []byte(g.cfg.ReplicaID)

	var last raft.Log
	if g.cfg.Log.GetLog(r.LastIndex(), &last) != nil { // the log is empty after a snapshot
		applied := g.Applied()
		last.Index = applied.Index
		last.Term = applied.Term
	}

	req := &raft.RequestPreVoteRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: self, Addr: self},
		Term:      term, LastLogIndex: last.Index, LastLogTerm: last.Term,
	}

	responses := make(chan bool, len(voters))
	for _, id := range voters {
		go func() { // exits with its request, which has a timeout
			if id == g.cfg.ReplicaID {
				responses <- true
				return
			}

			var resp raft.RequestPreVoteResponse
			err := g.cfg.Transport.RequestPreVote(raft.ServerID(id), raft.ServerAddress(id), req, &resp)
			responses <- err == nil && resp.Granted
		}()
	}

	votesNeeded := len(g.voters(r))/2 + 1
	for range voters {
		select {
		case granted := <-responses:
			if granted {
				votesNeeded--
			}
		case <-ctx.Done():
			return false
		}

		if votesNeeded == 0 {
			return true
		}
	}

	return false
}
