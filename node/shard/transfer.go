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

// A leadership transfer that times out may leave something behind in the Raft instance. The next transfer to the same
// replica can hang on it, and the instance then refuses all entries forever (hashicorp/raft #696). Therefore there is
// one transfer at a time, only to a replica that is caught up, and never a second one to the same replica in a term.

// attempts records the replicas to which a transfer was tried in a term.
type attempts struct {
	mu   sync.Mutex
	term uint64
	to   map[string]bool
}

func (a *attempts) has(term uint64, replicaID string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.term == term && a.to[replicaID]
}

func (a *attempts) add(term uint64, replicaID string) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.term != term || a.to == nil {
		a.term = term
		a.to = make(map[string]bool)
	}

	a.to[replicaID] = true
}

// ErrTried is returned, wrapped, by a transfer to a replica that did not take leadership earlier in this term.
var ErrTried = errors.New("it did not take leadership earlier in this term: wait for another leader")

// TransferLeadership transfers leadership to a voter. The caller must make sure that it is caught up.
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

// Tried reports whether a transfer to a replica was already tried in this term, so that there can be no other.
func (g *Group) Tried(replicaID string) bool {
	return g.tried.has(g.raft().CurrentTerm(), replicaID)
}

// transfer transfers leadership. The caller has called lockMembers.
func (g *Group) transfer(ctx context.Context, replicaID string) error {
	in := g.current.Load()
	term := in.raft.CurrentTerm()
	if g.tried.has(term, replicaID) {
		return fmt.Errorf("transfer leadership to %s: %w", replicaID, ErrTried)
	}

	g.tried.add(term, replicaID)
	if !in.acquire() {
		return fmt.Errorf("transfer leadership to %s: %w", replicaID, fsm.ErrNotLeader)
	}

	future := in.raft.LeadershipTransferToServer(raft.ServerID(replicaID), raft.ServerAddress(replicaID))
	if err := in.wait(ctx, future); err != nil {
		in.suspect() // watch finds out whether the instance still accepts entries
		return fmt.Errorf("transfer leadership to %s: %w", replicaID, err)
	}
	return nil
}

// handOverTimeout limits how long a replica looks for another one to lead.
const handOverTimeout = 10 * time.Second

// HandOver transfers leadership to another voter that is fit to lead, and returns when that has succeeded or failed. It
// reports whether a fit voter was skipped only because a transfer to it was already tried in this term. EndTerm then
// gives it another chance.
func (g *Group) HandOver(ctx context.Context) (alreadyTried bool) {
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()

	if g.lockMembers(ctx) != nil {
		return false
	}

	defer g.unlockMembers()
	voters := g.voters(g.raft())
	if g.cfg.Prefer != nil {
		g.cfg.Prefer(voters)
	}

	for _, id := range voters {
		r := g.raft()
		if r.State() != raft.Leader || ctx.Err() != nil {
			return false
		}
		if id == g.cfg.ReplicaID || (g.cfg.Fit != nil && !g.cfg.Fit(ctx, id)) {
			continue
		}

		if g.tried.has(r.CurrentTerm(), id) {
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

// EndTerm makes the group elect a leader again, which takes one or two heartbeat timeouts.
func (g *Group) EndTerm(reason string) { g.askRestart(reason) }
