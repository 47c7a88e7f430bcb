package shard

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

// When the leader's process has ended, followers need not wait for their heartbeat timeouts. The Raft library has no call
// for that, so a follower sends its own instance two requests. A heartbeat without a sender makes it forget the leader, and
// from then on it grants votes. After a successful pre-vote, TimeoutNow starts an ordinary election.
//
// Only liveness depends on this. If the hint was wrong, the pre-vote fails as long as a majority hears the leader, no term
// changes, and the next heartbeat restores the leader.

// turnsPerBeat is how many turns fit into a heartbeat timeout. Voters take turns, so that they do not split the vote.
const turnsPerBeat = 12

// LeaderGone starts an election early if the group's leader is a replica whose process seems to have ended. order has the
// other voters, and must be the same on all of them. LeaderGone returns within a heartbeat timeout.
func (g *Group) LeaderGone(replicaID string, order []string) {
	leader, term := g.Leader()
	place := slices.Index(order, g.cfg.ReplicaID)
	if leader != replicaID || place < 0 {
		return
	}

	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.Timing.Heartbeat)
	defer cancel()

	nameless := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}
	if g.cfg.Inject(ctx, &raft.AppendEntriesRequest{RPCHeader: nameless, Term: term}) != nil || g.unfit() {
		return
	}

	undecided := func() bool {
		leader, now := g.Leader()
		return leader == "" && now == term && g.raft().State() == raft.Follower
	}

	turn := g.cfg.Timing.Heartbeat / turnsPerBeat

	// The first voter waits a little, so that the others have noticed too.
	for wait := turn/4 + time.Duration(place)*turn; !within(wait, ctx.Done()) && undecided(); wait = time.Duration(len(order)) * turn {
		if g.preVote(ctx, term+1, order) && undecided() {
			g.log.Info("the leader's process has ended: starting an election", "leader", replicaID, "term", term+1)
			g.early.Store(term + 1)
			_ = g.cfg.Inject(ctx, &raft.TimeoutNowRequest{RPCHeader: nameless}) // otherwise the usual timeout starts one
			return
		}
	}
}

// unfit reports whether this replica would hand leadership over at once.
func (g *Group) unfit() bool {
	return g.HasHalted() || (g.cfg.ClockWrong != nil && g.cfg.ClockWrong()) || (g.cfg.DiskFull != nil && g.cfg.DiskFull())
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

	q := &raft.RequestPreVoteRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: self, Addr: self},
		Term:      term, LastLogIndex: last.Index, LastLogTerm: last.Term,
	}

	answers := make(chan bool, len(voters))
	for _, id := range voters {
		go func() { // ends with its request, which has a timeout
			var a raft.RequestPreVoteResponse
			answers <- id == g.cfg.ReplicaID || (g.cfg.Transport.RequestPreVote(raft.ServerID(id), raft.ServerAddress(id), q, &a) == nil && a.Granted)
		}()
	}

	missing := len(g.voters(r))/2 + 1
	for range voters {
		select {
		case granted := <-answers:
			if granted {
				missing--
			}
		case <-ctx.Done():
			return false
		}

		if missing == 0 {
			return true
		}
	}

	return false
}
