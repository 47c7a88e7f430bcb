package shard

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Replicas that apply the same log must have the same state. From time to time the leader proposes a Checksum entry, at
// which every replica hashes its state. Before the next one, the leader asks the other replicas for their hashes, and
// the next entry contains the hash that a majority has. A replica with another hash stops, even if it is the leader:
// only the majority can tell which replica is wrong.
//
// Replicas hash a view of the state, so commands continue. A large state is hashed slowly, with pauses. An idle group
// has no more Checksum entries once its last change has been compared.

const (
	// checksumEvery is how often a leader proposes a checksum if the state has changed. A checksum costs a flush of the
	// state, and a quarter of a core while the state is hashed.
	checksumEvery = 5 * time.Minute
	// hashBurst is how many bytes are hashed without a pause. Hashing takes one part in hashShare of the time.
	hashBurst = 256 << 10
	hashShare = 4
	// restFactor is how many times as long as the last hash took a leader waits before the next, if that is longer than
	// checksumEvery.
	restFactor = 50
	// askTimeout limits how long a replica waits for the status of the others.
	askTimeout = 5 * time.Second
)

// DivergedError means that this replica's state differs from that of the majority at the same entry. Its memory, its
// disk or its program is faulty, so nothing that it returns can be trusted.
type DivergedError struct {
	Group     uint32
	ReplicaID string
	Index     uint64
	Own, Most uint64 // hashes
}

func (e *DivergedError) Error() string {
	return fmt.Sprintf("group %d: the state of replica %s at entry %d is not that of the other replicas (hash %016x, not %016x): move this node's data directory away and let it join again, but keep that directory, which may have the only copy of some writes",
		e.Group, e.ReplicaID, e.Index, e.Own, e.Most)
}

// agreement compares the state of this replica with the others.
type agreement struct {
	g *Group

	mu     sync.Mutex
	own    fsm.Sum // hash of the last state that was hashed
	quiet  bool    // nothing changed between the last two Checksum entries
	agreed fsm.Sum // hash of the majority for a state that may not be hashed here yet
	busy   bool
	closed bool
	took   time.Duration // for the last hash, with its pauses

	diverged atomic.Uint64 // replicas found to differ, according to the log: the replica that found them may itself have been wrong and stopped
}

// at handles a Checksum entry. It is called from the goroutine that applies entries.
func (s *agreement) at(index uint64, e *fsm.Entry, view kv.View) {
	s.diverged.Add(e.Differ)
	s.mu.Lock()
	if e.Agreed.Index != 0 {
		s.agreed = e.Agreed
	}

	err := s.compare()
	hashes := !s.busy && !s.closed // otherwise this state is not compared
	if hashes {
		s.busy = true
		s.g.work.Go(func() { s.hash(index, view) })
	}

	s.mu.Unlock()

	if !hashes {
		_ = view.Close()
	}
	if err != nil {
		s.g.fatal(err)
	}
}

// close prevents further hashing.
func (s *agreement) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
}

func (s *agreement) hash(index uint64, view kv.View) {
	begin := time.Now()
	pacer := pacer{ctx: s.g.ctx, since: begin}

	hash, err := fsm.HashState(view, pacer.pause)
	if closeErr := view.Close(); err == nil {
		err = closeErr
	}

	s.mu.Lock()
	s.busy, s.took = false, time.Since(begin)

	if err == nil {
		s.quiet = s.own.Index+1 == index
		s.own = fsm.Sum{Index: index, Hash: hash}
		err = s.compare()
	}

	s.mu.Unlock()

	if err != nil {
		s.g.fatal(err) // does nothing when the group is closing
	}
}

// compare returns an error if this replica's hash differs from that of the majority. The caller holds mu.
func (s *agreement) compare() error {
	if s.own.Index == 0 || s.agreed.Index != s.own.Index || s.agreed.Hash == s.own.Hash {
		return nil
	}
	return &DivergedError{
		Group: s.g.cfg.Group, ReplicaID: s.g.cfg.ReplicaID, Index: s.own.Index, Own: s.own.Hash, Most: s.agreed.Hash,
	}
}

func (s *agreement) last() (own fsm.Sum, quiet bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.own, s.quiet
}

// rest returns how long to wait for the next checksum, given the configured interval.
func (s *agreement) rest(interval time.Duration) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if long := restFactor * s.took; long > checksumEvery {
		return max(interval, long)
	}
	return interval
}

// Sum returns the hash of this replica's state at the last Checksum entry.
func (g *Group) Sum() fsm.Sum {
	own, _ := g.agreement.last()
	return own
}

// pacer limits hashing to a share of the time.
type pacer struct {
	ctx   context.Context
	since time.Time
	bytes int
}

func (p *pacer) pause(bytes int) error {
	if p.bytes += bytes; p.bytes < hashBurst {
		return nil
	}

	p.bytes = 0
	t := time.NewTimer((hashShare - 1) * time.Since(p.since))
	defer t.Stop()

	select {
	case <-t.C:
		p.since = time.Now()
		return nil
	case <-p.ctx.Done():
		return p.ctx.Err()
	}
}

// checksums proposes Checksum entries while this replica leads.
func (g *Group) checksums() {
	if g.cfg.Timing.Checksum < 0 {
		return
	}

	for {
		every := g.agreement.rest(g.cfg.Timing.Checksum)

		// Spread the checksums of a node's groups over time.
		t := time.NewTimer(every - time.Duration(rand.Int64N(int64(every)/4+1)))
		select {
		case <-t.C:
		case <-g.ctx.Done():
			t.Stop()
			return
		}

		if g.IsLeader() {
			g.checksum()
		}
	}
}

// checksum proposes a Checksum entry, unless nothing has changed since the last two.
func (g *Group) checksum() {
	if g.cfg.Level() < fsm.ChecksumLevel { // an older member could not read the entry
		return
	}

	own, quiet := g.agreement.last()
	if quiet && own.Index == g.machine.Applied().Index {
		return
	}

	agreed, differ := g.agreed(own)
	_ = g.machine.flushInSteps() // the entry writes what is left while commands wait, and reports errors
	err := g.append(&fsm.Entry{Kind: fsm.Checksum, Agreed: agreed, Differ: differ}, 32).Error()
	if err != nil && g.ctx.Err() == nil {
		g.log.Info("could not propose a checksum", "error", err)
	}
}

// agreed returns the hash that a majority of the voters has for the state of own, and how many replicas differ from it.
// If all voters answer and there is no majority, which takes two replicas or several faults, the leader's state wins.
func (g *Group) agreed(own fsm.Sum) (agreed fsm.Sum, differ uint64) {
	if own.Index == 0 {
		return fsm.Sum{}, 0
	}

	var others []string
	voters := g.voters(g.raft())
	for _, id := range voters {
		if id != g.cfg.ReplicaID {
			others = append(others, id)
		}
	}

	votes := map[uint64]int{own.Hash: 1}
	answers := 1

	if len(others) > 0 {
		ctx, cancel := context.WithTimeout(g.ctx, askTimeout)
		statuses := g.cfg.Ask(ctx, others)
		cancel()

		for id, status := range statuses {
			sum := status.Sum
			if sum.Index != own.Index {
				continue
			}

			votes[sum.Hash]++
			answers++
			if sum.Hash != own.Hash {
				g.log.Error("the states of two replicas differ", "replica", id, "index", own.Index, "hash", sum.Hash, "here", own.Hash)
			}
		}
	}

	for hash, n := range votes {
		if 2*n > len(voters) {
			return fsm.Sum{Index: own.Index, Hash: hash}, uint64(answers - n)
		}
	}

	if answers == len(voters) {
		return own, uint64(answers - votes[own.Hash])
	}
	return fsm.Sum{}, uint64(answers - votes[own.Hash])
}
