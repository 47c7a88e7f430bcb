package raftnet

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// unreachableTimeout is how long an append waits for an unreachable replica before it fails. Raft's backoff grows
// with each failure, so with failures this far apart it takes about an hour to reach its maximum.
const unreachableTimeout = 5 * time.Minute

// unreachableSet tracks, for one term of leadership, the followers whose last append or snapshot failed and that have not
// responded to a heartbeat since.
//
// After a failed append, Raft backs off exponentially, up to ten seconds. Appends to a dead node fail immediately, so the
// backoff would reach that maximum within seconds. When the follower returned, the group could then have a quorum and
// still commit nothing until the backoff expired. To avoid this, an append to an unreachable follower blocks until the
// follower responds to a heartbeat. Raft's heartbeats back off too, so the blocked append sends its own.
type unreachableSet struct {
	mu       sync.Mutex
	term     uint64
	replicas map[raft.ServerID]chan struct{} // each channel is closed when its replica is removed from the set
}

// add marks a replica as unreachable. A newer term clears the set first, and an older term is ignored.
func (s *unreachableSet) add(id raft.ServerID, term uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if term > s.term {
		s.clearLocked()
		s.term = term
	}

	if term == s.term && s.replicas[id] == nil {
		if s.replicas == nil {
			s.replicas = make(map[raft.ServerID]chan struct{})
		}
		s.replicas[id] = make(chan struct{})
	}
}

// remove marks a replica as reachable and wakes the requests that wait for it.
func (s *unreachableSet) remove(id raft.ServerID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if recovered := s.replicas[id]; recovered != nil {
		close(recovered)
		delete(s.replicas, id)
	}
}

// reset empties the set when a new Raft instance starts.
func (s *unreachableSet) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.clearLocked()
	s.term = 0
}

func (s *unreachableSet) clearLocked() {
	for _, recovered := range s.replicas {
		close(recovered)
	}
	s.replicas = nil
}

// whenReachable returns a channel that is closed when the replica is removed from the set. It returns nil if the replica is
// not marked as unreachable in the given term.
func (s *unreachableSet) whenReachable(id raft.ServerID, term uint64) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if term != s.term {
		return nil
	}
	return s.replicas[id]
}

// deposed reports whether this replica has lost the leadership of the given term. If the state is unknown, it returns false.
func (g *GroupTransport) deposed(term uint64) bool {
	state := g.state()
	return !g.mayLead() || (state != nil && state.CurrentTerm() > term)
}

// awaitReachable returns immediately unless the follower is marked as unreachable. In that case it periodically sends the
// given heartbeat, until the follower responds to that or to one of Raft's own heartbeats. It gives up after unreachableTimeout.
// It also gives up when the local replica loses leadership or is closed, because Raft waits for its appends when it shuts down.
func (g *GroupTransport) awaitReachable(id raft.ServerID, heartbeat *raft.AppendEntriesRequest) error {
	term := heartbeat.Term
	recovered := g.unreachable.whenReachable(id, term)
	if recovered == nil {
		return nil
	}

	timeout := time.NewTimer(unreachableTimeout)
	defer timeout.Stop()

	poll := time.NewTicker(g.net.cfg.Heartbeat / checksPerTimeout)
	defer poll.Stop()

	closed := g.closed()
	for {
		select {
		case <-recovered:
			return nil
		case <-closed:
			return ErrClosed
		case <-g.net.ctx.Done():
			return ErrClosed
		case <-timeout.C:
			return errTimeout
		case <-poll.C:
			if g.deposed(term) {
				return errNotLeader
			}
			_ = g.AppendEntries(id, "", heartbeat, &raft.AppendEntriesResponse{}) // on success, AppendEntries closes the channel
		}
	}
}
