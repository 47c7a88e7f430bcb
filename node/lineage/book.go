package lineage

import (
	"context"
	"crypto/rand"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Record is the lineage state that a node persists.
type Record struct {
	Own History `json:"own"`
	// Seen maps each peer's node id to the last Mark seen from it. It is discarded when the cluster id no longer equals Cluster:
	// recovery from quorum loss changes that id, and may deliberately use stale copies of data directories.
	Seen    map[string]Mark `json:"seen,omitempty"`
	Cluster string          `json:"cluster,omitempty"`
}

// MarkInterval is the interval at which a data directory gets a new Mark while it is being written to. A rollback by less than
// twice this interval may go undetected.
const MarkInterval = 5 * time.Second

// Tracker maintains a node's Record. It is safe for concurrent use. A nil Tracker accepts every node.
type Tracker struct {
	runID   string // Mark.RunID of this process
	cluster func() string
	store   func(Record) error
	written atomic.Bool  // the directory has changed since the last mark
	saveNow sleep.Wakeup // asks Run to save now, after a peer's restart or a Retract

	mu        sync.Mutex
	record    Record // Own is always durable, so that no peer sees a mark that a power failure could undo
	unsaved   bool   // the record has changed
	retracted bool   // Retract was called
}

// Open adds a mark for this process start to a stored record. cluster returns the id of the node's cluster, and store
// persists a record. If store fails, the node keeps its previous mark, so that a full disk does not prevent it from
// starting.
func Open(r Record, cluster func() string, store func(Record) error) *Tracker {
	if r.Cluster != cluster() || r.Seen == nil {
		r.Seen = make(map[string]Mark)
	}

	const startLength = 8
	b := &Tracker{runID: rand.Text()[:startLength], cluster: cluster, store: store, record: r, saveNow: sleep.NewWakeup()}
	b.save(true)
	return b
}

// History returns the history of this node's directory.
func (b *Tracker) History() History {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.record.Own
}

// LastSeen returns the last mark of another node, which is zero if there is none.
func (b *Tracker) LastSeen(nodeID string) Mark {
	if b == nil {
		return Mark{}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.record.Seen[nodeID]
}

// Accept reports whether a peer's history includes the last mark seen from that peer. If so, it records the peer's latest
// mark.
func (b *Tracker) Accept(nodeID string, h History) bool {
	if b == nil || len(h) == 0 { // older versions send no history
		return true
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	seen, last := b.record.Seen[nodeID], h.Last()
	switch {
	case last.RunID == seen.RunID && last.Count <= seen.Count: // a delayed request from the same process
		return true
	case !h.Includes(seen):
		return false
	case last.RunID != seen.RunID:
		b.saveNow.Signal()
	}

	b.record.Seen[nodeID], b.unsaved = last, true
	return true
}

// Retract removes this process's mark from the stored history after a peer has rejected the node. Otherwise a restart loop
// would fill the history with new marks. Includes would then assume that the mark that the peer expects had merely been
// trimmed from the history, and the stale copy would be accepted.
func (b *Tracker) Retract() {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.retracted = true
	b.unsaved = true

	b.saveNow.Signal()
}

// RecordWrite records that the directory has changed, so that Run adds a new mark at its next tick. It does not block.
func (b *Tracker) RecordWrite() { b.written.Store(true) }

// Run persists the record in the background until ctx is done, so that other methods need not wait for the disk. It calls
// announce after each new mark.
func (b *Tracker) Run(ctx context.Context, announce func()) {
	ticks := time.NewTicker(MarkInterval)
	defer ticks.Stop()
	defer b.save(false)

	for {
		select {
		case <-ctx.Done():
			return
		case <-b.saveNow:
			b.save(false)
		case <-ticks.C:
			advance := b.written.Swap(false)
			if b.save(advance); advance {
				announce()
			}
		}
	}
}

// save persists the record if it has changed, adding a new mark if advance is set. After a failure, the next call retries.
func (b *Tracker) save(advance bool) {
	b.mu.Lock()
	r := Record{Own: b.record.Own, Seen: maps.Clone(b.record.Seen), Cluster: b.cluster()}
	unsaved := b.unsaved
	retracted := b.retracted
	b.unsaved = false
	b.mu.Unlock()

	switch {
	case retracted:
		r.Own = slices.DeleteFunc(slices.Clone(r.Own), func(m Mark) bool { return m.RunID == b.runID })
	case advance:
		r.Own = r.Own.Advance(b.runID)
	case !unsaved:
		return
	}

	err := b.store(r)
	b.mu.Lock()
	defer b.mu.Unlock()

	if err != nil {
		b.unsaved = true
		return
	}

	if !retracted { // until the process exits, peers must keep seeing the history that they rejected
		b.record.Own = r.Own
	}
}
