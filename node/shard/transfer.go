package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

// A leadership transfer that times out can leave a goroutine behind in the Raft instance. The next transfer to the same
// replica can then hang, after which the instance rejects all entries forever (hashicorp/raft #696). To avoid this, transfers
// run one at a time, go only to replicas that are caught up, and are attempted at most once per replica and term.

// transferAttempts records the targets of the leadership transfers in one term. mu guards the other fields.
type transferAttempts struct {
	mu   sync.Mutex
	term uint64
	to   map[string]bool
}

func (a *transferAttempts) has(term uint64, replicaID string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.term == term && a.to[replicaID]
}

func (a *transferAttempts) add(term uint64, replicaID string) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.term != term || a.to == nil {
		a.term = term
		a.to = make(map[string]bool)
	}

	a.to[replicaID] = true
}

// ErrTransferAttempted is returned, wrapped, for a second leadership transfer to the same replica in one term.
var ErrTransferAttempted = errors.New("it did not take leadership earlier in this term: wait for another leader")

// TransferLeadership transfers leadership to a voter. The caller must first check that the voter is caught up. It fails with
// fsm.ErrNotLeader on a follower, and with ErrTransferAttempted if that voter was already tried in this term.
func (g *Group) TransferLeadership(ctx context.Context, replicaID string) error {
	if err := g.lockMembers(ctx); err != nil {
		return fmt.Errorf("transfer leadership: %w", err)
	}

	defer g.unlockMembers()
	if !g.IsLeader() {
		return fmt.Errorf("transfer leadership: %w", fsm.ErrNotLeader)
	}
	return g.transfer(ctx, replicaID)
}

// TransferAttempted reports whether a transfer to the replica was already attempted in this term, which rules out another attempt.
func (g *Group) TransferAttempted(replicaID string) bool {
	return g.transfers.has(g.raft().CurrentTerm(), replicaID)
}

// transfer makes one attempt to transfer leadership. The caller has called lockMembers.
func (g *Group) transfer(ctx context.Context, replicaID string) error {
	in := g.current.Load()
	term := in.raft.CurrentTerm()
	if g.transfers.has(term, replicaID) {
		return fmt.Errorf("transfer leadership to %s: %w", replicaID, ErrTransferAttempted)
	}

	g.transfers.add(term, replicaID)
	if !in.acquire() {
		return fmt.Errorf("transfer leadership to %s: %w", replicaID, fsm.ErrNotLeader)
	}

	future := in.raft.LeadershipTransferToServer(raft.ServerID(replicaID), raft.ServerAddress(replicaID))
	if err := in.wait(ctx, future); err != nil {
		in.suspectStuck() // restartIfTransferStuck checks whether the instance still accepts entries
		return fmt.Errorf("transfer leadership to %s: %w", replicaID, err)
	}
	return nil
}

// handOverTimeout limits how long TransferToBestVoter spends looking for a successor.
const handOverTimeout = 10 * time.Second

// TransferToBestVoter tries the voters that are able to lead, best first, until one takes over leadership. It does nothing on a follower.
// It reports whether a suitable voter was skipped only because it was already tried in this term; ForceElection allows another
// attempt.
func (g *Group) TransferToBestVoter(ctx context.Context) (alreadyTried bool) {
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()

	if g.lockMembers(ctx) != nil {
		return false
	}

	defer g.unlockMembers()
	voters := g.Voters()
	if g.cfg.RankLeaders != nil {
		g.cfg.RankLeaders(voters)
	}

	for _, id := range voters {
		r := g.raft()
		if r.State() != raft.Leader || ctx.Err() != nil {
			return false
		}
		if id == g.cfg.ReplicaID || (g.cfg.CanLead != nil && !g.cfg.CanLead(ctx, id)) {
			continue
		}

		if g.transfers.has(r.CurrentTerm(), id) {
			alreadyTried = true
			continue
		}

		err := g.transfer(ctx, id)
		if err == nil {
			return false
		}
		g.log.Info("could not hand over leadership", "replica", id, "error", err)
	}

	return alreadyTried
}

// ForceElection forces a new election by restarting this leader's Raft instance. It returns at once; the election takes one or two
// heartbeat timeouts.
func (g *Group) ForceElection(reason string) { g.requestRestart(reason) }
