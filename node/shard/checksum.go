package shard

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Replicas that apply the same log must reach the same state. To verify this, the leader periodically proposes a Checksum
// entry, at which every replica hashes its state. Before the next Checksum entry the leader collects the hashes, and puts the
// majority's hash into that entry. A replica with a different hash stops its node, even if it is the leader: the majority,
// not the leader, decides which state is correct.
//
// Hashing runs in the background on a view of the state and is throttled, so commands continue. An idle group stops proposing
// Checksum entries once its last change has been compared.

const (
	// checksumEvery is how often a leader proposes a checksum if the state has changed. A checksum costs a flush of the
	// state, and a quarter of a core while the state is hashed.
	checksumEvery = 5 * time.Minute
	// Hashing pauses after every hashBurst bytes, so that it runs for 1/hashSlowdown of the time.
	hashBurst    = 256 << 10
	hashSlowdown = 4
	// checksumIntervalFactor makes checksums of a large state less frequent. If this factor times the duration of the last hash
	// exceeds checksumEvery, that product becomes the minimum interval.
	checksumIntervalFactor = 50
	// statusTimeout limits how long a replica waits for the status of the others.
	statusTimeout = 5 * time.Second
)

// DivergedError means that this replica's state differs from the majority's at the same entry. The node's memory, disk or
// binary is faulty, so nothing that it returns can be trusted.
type DivergedError struct {
	Group                   uint32
	ReplicaID               string
	Index                   uint64
	LocalHash, MajorityHash uint64 // the hashes of this replica and of the majority
}

func (e *DivergedError) Error() string {
	return fmt.Sprintf("group %d: the state of replica %s at entry %d is not that of the other replicas (hash %016x, not %016x): move this node's data directory away and let it join again, but keep that directory, which may have the only copy of some writes",
		e.Group, e.ReplicaID, e.Index, e.LocalHash, e.MajorityHash)
}

// checksummer hashes this replica's state and compares the result with the majority's hash.
type checksummer struct {
	g *Group

	mu           sync.Mutex    // guards the fields below, except diverged
	own          fsm.StateHash // this replica's most recent hash
	unchanged    bool          // nothing changed between the last two Checksum entries
	agreed       fsm.StateHash // the majority's hash; this replica may still be hashing that state
	hashing      bool          // a hash is being computed
	closed       bool
	lastDuration time.Duration // duration of the last hash, including pauses

	// diverged counts the replicas that were found to differ. Every replica sums it from the Checksum entries, because the
	// leader that found a difference may be the diverged replica, and then stops.
	diverged atomic.Uint64
}

// onChecksumEntry starts hashing view, which is the state at a Checksum entry, and takes ownership of it. It runs on the apply
// goroutine.
func (c *checksummer) onChecksumEntry(index uint64, e *fsm.Entry, view kv.View) {
	c.diverged.Add(e.DivergedReplicas)
	c.mu.Lock()
	if e.MajorityHash.Index != 0 {
		c.agreed = e.MajorityHash
	}

	err := c.compare()
	startHash := !c.hashing && !c.closed // if the previous hash is still running, skip this comparison
	if startHash {
		c.hashing = true
		c.g.wg.Go(func() { c.hash(index, view) })
	}

	c.mu.Unlock()

	if !startHash {
		_ = view.Close()
	}
	if err != nil {
		c.g.fatal(err)
	}
}

// close prevents further hashing.
func (c *checksummer) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
}

func (c *checksummer) hash(index uint64, view kv.View) {
	begin := time.Now()
	pacer := pacer{ctx: c.g.ctx, since: begin}

	hash, err := fsm.HashState(view, pacer.pause)
	if closeErr := view.Close(); err == nil {
		err = closeErr
	}

	c.mu.Lock()
	c.hashing = false
	c.lastDuration = time.Since(begin)

	if err == nil {
		c.unchanged = c.own.Index+1 == index
		c.own = fsm.StateHash{Index: index, Hash: hash}
		err = c.compare()
	}

	c.mu.Unlock()

	if err != nil {
		c.g.fatal(err) // does nothing when the group is closing
	}
}

// compare returns an error if this replica's hash differs from that of the majority. The caller holds mu.
func (c *checksummer) compare() error {
	sameEntry := c.own.Index != 0 && c.agreed.Index == c.own.Index
	if !sameEntry || c.agreed.Hash == c.own.Hash {
		return nil
	}
	return &DivergedError{
		Group: c.g.cfg.Group, ReplicaID: c.g.cfg.ReplicaID, Index: c.own.Index, LocalHash: c.own.Hash, MajorityHash: c.agreed.Hash,
	}
}

func (c *checksummer) last() (own fsm.StateHash, unchanged bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.own, c.unchanged
}

// nextInterval returns how long to wait before the next checksum, given the configured interval.
func (c *checksummer) nextInterval(interval time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if long := checksumIntervalFactor * c.lastDuration; long > checksumEvery {
		return max(interval, long)
	}
	return interval
}

// StateHash returns the hash of this replica's state at the last Checksum entry.
func (g *Group) StateHash() fsm.StateHash {
	own, _ := g.checksummer.last()
	return own
}

// pacer throttles hashing; see hashSlowdown.
type pacer struct {
	ctx   context.Context
	since time.Time
	bytes int
}

func (p *pacer) pause(bytes int) error {
	p.bytes += bytes
	if p.bytes < hashBurst {
		return nil
	}

	p.bytes = 0
	if sleep.ClosedWithin((hashSlowdown-1)*time.Since(p.since), p.ctx.Done()) {
		return p.ctx.Err()
	}
	p.since = time.Now()
	return nil
}

// checksumLoop proposes Checksum entries while this replica leads.
func (g *Group) checksumLoop() {
	if g.cfg.Timing.Checksum < 0 {
		return
	}

	for {
		every := g.checksummer.nextInterval(g.cfg.Timing.Checksum)

		// Spread the checksums of a node's groups over time.
		jitter := time.Duration(rand.Int64N(int64(every)/4 + 1))
		if sleep.ClosedWithin(every-jitter, g.ctx.Done()) {
			return
		}

		if g.IsLeader() {
			g.proposeChecksum()
		}
	}
}

// proposeChecksum proposes a Checksum entry, unless nothing has changed since the last two.
func (g *Group) proposeChecksum() {
	if g.cfg.Level() < fsm.ChecksumLevel { // an older member could not read the entry
		return
	}

	own, unchanged := g.checksummer.last()
	if unchanged && own.Index == g.machine.Applied().Index {
		return
	}

	agreed, differ := g.majorityHash(own)
	_ = g.machine.flushInSteps() // shortens the blocking flush at the Checksum entry, which also reports any error
	err := g.appendEntry(&fsm.Entry{Kind: fsm.Checksum, MajorityHash: agreed, DivergedReplicas: differ}, payloadEntryBytes).Error()
	if err != nil && g.ctx.Err() == nil {
		g.log.Info("could not propose a checksum", "error", err)
	}
}

// majorityHash returns the hash that a majority of the voters computed at own.Index, or zero if there is none, and how many
// replicas differ. If all voters respond and there is still no majority, which requires an even split or several faults, the
// leader's hash wins.
func (g *Group) majorityHash(own fsm.StateHash) (agreed fsm.StateHash, differ uint64) {
	if own.Index == 0 {
		return fsm.StateHash{}, 0
	}

	voters := g.Voters()
	others := slices.DeleteFunc(slices.Clone(voters), func(id string) bool { return id == g.cfg.ReplicaID })
	votes := map[uint64]int{own.Hash: 1}
	responses := 1

	if len(others) > 0 {
		ctx, cancel := context.WithTimeout(g.ctx, statusTimeout)
		statuses := g.cfg.FetchStatus(ctx, others)
		cancel()

		for id, status := range statuses {
			sum := status.Sum
			if sum.Index != own.Index {
				continue
			}

			votes[sum.Hash]++
			responses++
			if sum.Hash != own.Hash {
				g.log.Error("the states of two replicas differ", "replica", id, "index", own.Index, "hash", sum.Hash, "here", own.Hash)
			}
		}
	}

	for hash, n := range votes {
		if 2*n > len(voters) {
			return fsm.StateHash{Index: own.Index, Hash: hash}, uint64(responses - n)
		}
	}

	if responses == len(voters) {
		return own, uint64(responses - votes[own.Hash])
	}
	return fsm.StateHash{}, uint64(responses - votes[own.Hash])
}
