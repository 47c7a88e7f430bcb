package lineage

import (
	"context"
	"crypto/rand"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Record is what a node stores.
type Record struct {
	Own History `json:"own"`
	// Seen has the last mark of other nodes, by their ids. It is only valid in the cluster with the id Cluster: a
	// recovery, which changes that id, may use older copies on purpose.
	Seen    map[string]Mark `json:"seen,omitempty"`
	Cluster string          `json:"cluster,omitempty"`
}

// Every is how often a directory that changes gets a new mark. A copy that is less than twice as old may go unnoticed.
const Every = 5 * time.Second

// Book keeps a node's record. It is safe for concurrent use. A nil Book accepts every node.
type Book struct {
	start   string
	cluster func() string
	store   func(Record) error
	written atomic.Bool   // the directory has changed since the last mark
	urgent  chan struct{} // another node has started

	mu        sync.Mutex
	record    Record // Own is stored already, so that no node sees a mark that a power cut could undo
	unsaved   bool   // the record has changed
	retracted bool
}

// Open adds a start to a stored record. cluster returns the id of the node's cluster, and store makes a record durable.
// If that fails, the node goes on with its previous mark, so that a full disk does not keep it from starting.
func Open(r Record, cluster func() string, store func(Record) error) *Book {
	if r.Cluster != cluster() || r.Seen == nil {
		r.Seen = make(map[string]Mark)
	}

	const startLength = 8
	b := &Book{start: rand.Text()[:startLength], cluster: cluster, store: store, record: r, urgent: make(chan struct{}, 1)}
	b.save(true)
	return b
}

// Own returns the history of this node's directory.
func (b *Book) Own() History {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.record.Own
}

// Seen returns the last mark of another node, which is zero if there is none.
func (b *Book) Seen(nodeID string) Mark {
	if b == nil {
		return Mark{}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.record.Seen[nodeID]
}

// Accept reports whether the history of another node includes what this node has seen of it, and if so records it.
func (b *Book) Accept(nodeID string, h History) bool {
	if b == nil || len(h) == 0 { // a version without histories
		return true
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	seen, last := b.record.Seen[nodeID], h.Last()
	switch {
	case last.Start == seen.Start && last.Count <= seen.Count: // a request that the same process has begun earlier
		return true
	case !h.Includes(seen):
		return false
	case last.Start != seen.Start:
		select {
		case b.urgent <- struct{}{}:
		default:
		}
	}

	b.record.Seen[nodeID], b.unsaved = last, true
	return true
}

// Retract takes this start out of the history, because another node has refused it. Otherwise a supervisor that restarts the
// node again and again would make the missing mark look like one from long ago.
func (b *Book) Retract() {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.retracted = true
	b.unsaved = true

	select {
	case b.urgent <- struct{}{}:
	default:
	}
}

// Written notes that the directory has changed. It does not block.
func (b *Book) Written() { b.written.Store(true) }

// Run stores the record until ctx ends. It calls announce after each new mark. Only Run waits for the disk.
func (b *Book) Run(ctx context.Context, announce func()) {
	ticks := time.NewTicker(Every)
	defer ticks.Stop()
	defer b.save(false)

	for {
		select {
		case <-ctx.Done():
			return
		case <-b.urgent:
			b.save(false)
		case <-ticks.C:
			advance := b.written.Swap(false)
			if b.save(advance); advance {
				announce()
			}
		}
	}
}

// save stores the record if it has changed, or with a new mark if advance is set. After a failure, the next call tries again.
func (b *Book) save(advance bool) {
	b.mu.Lock()
	r := Record{Own: b.record.Own, Seen: maps.Clone(b.record.Seen), Cluster: b.cluster()}
	unsaved := b.unsaved
	retracted := b.retracted
	b.unsaved = false
	b.mu.Unlock()

	switch {
	case retracted:
		r.Own = slices.DeleteFunc(slices.Clone(r.Own), func(m Mark) bool { return m.Start == b.start })
	case advance:
		r.Own = r.Own.Advance(b.start)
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

	if !retracted { // until the process ends, other nodes must see the history that they have refused
		b.record.Own = r.Own
	}
}
