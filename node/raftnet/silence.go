package raftnet

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// silenceLimit is how long an append waits for a silent replica before it fails. Each failure makes Raft's next pause
// longer. After an hour, the pause has its maximum.
const silenceLimit = 5 * time.Minute

// silences has the silent replicas: those whose last append failed and that have not answered a heartbeat since then.
// It only covers the term in which this replica leads.
//
// After a failed append, Raft makes a pause before it sends entries to the replica again. The pause doubles with each
// failure, up to ten seconds. If the replica comes back meanwhile, the group may have a majority but commit nothing.
// Appends to a dead node fail immediately, so the pauses would become long within seconds. So an append to a silent
// replica does not fail, but waits until the replica answers a heartbeat. Raft's heartbeats also pause after failures,
// so the waiting append sends its own.
type silences struct {
	mu   sync.Mutex
	term uint64
	ends map[raft.ServerID]chan struct{} // closed when the replica answers
}

func (s *silences) begin(id raft.ServerID, term uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if term > s.term {
		s.clear()
		s.term = term
	}

	if term == s.term && s.ends[id] == nil {
		if s.ends == nil {
			s.ends = make(map[raft.ServerID]chan struct{})
		}
		s.ends[id] = make(chan struct{})
	}
}

func (s *silences) end(id raft.ServerID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if heard := s.ends[id]; heard != nil {
		close(heard)
		delete(s.ends, id)
	}
}

// forget removes all replicas, because a new Raft instance has started.
func (s *silences) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.clear()
	s.term = 0
}

func (s *silences) clear() {
	for _, heard := range s.ends {
		close(heard)
	}
	s.ends = nil
}

// heard returns a channel that is closed when the replica answers. It returns nil if the replica is not silent in the
// given term.
func (s *silences) heard(id raft.ServerID, term uint64) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if term != s.term {
		return nil
	}
	return s.ends[id]
}

// deposed reports whether this replica is not the leader of the given term, or no longer.
func (g *GroupTransport) deposed(term uint64) bool {
	state := g.state()
	return !g.mayLead() || (state != nil && state.CurrentTerm() > term)
}

// awaitSign waits until a silent replica answers a heartbeat: beat, which it sends repeatedly, or one of Raft's. If the
// replica is not silent, it returns immediately. It also ends when this replica is no longer the leader, because Raft
// waits for appends before it shuts down.
func (g *GroupTransport) awaitSign(id raft.ServerID, beat *raft.AppendEntriesRequest) error {
	term := beat.Term
	heard := g.silent.heard(id, term)
	if heard == nil {
		return nil
	}

	limit := time.NewTimer(silenceLimit)
	defer limit.Stop()

	look := time.NewTicker(g.n.cfg.Heartbeat / 8)
	defer look.Stop()

	closed := g.closed()
	for {
		select {
		case <-heard:
			return nil
		case <-closed:
			return ErrClosed
		case <-g.n.ctx.Done():
			return ErrClosed
		case <-limit.C:
			return errTimeout
		case <-look.C:
			if g.deposed(term) {
				return errNotLeader
			}
			_ = g.AppendEntries(id, "", beat, &raft.AppendEntriesResponse{}) // a response closes heard
		}
	}
}
