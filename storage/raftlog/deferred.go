package raftlog

import (
	"math"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Durability reports which log entries have reached the disk when StoreLogs does not wait for the sync. Raft's guarantees
// hold only for those entries; see Log.DeferSyncs.
type Durability interface {
	// Durable returns an index up to which all entries are on disk, or math.MaxUint64 if the whole log is.
	Durable() uint64
	// When calls done once the entry that is currently at index, and all entries before it, are durable. If they never
	// will be, done receives an error. done is called either synchronously or from the sync goroutine, and must not
	// block.
	When(index uint64, done func(error))
}

// deferred implements Durability for one group, by tracking the writes that may not have been synced yet.
type deferred struct {
	syncer  *syncer
	enabled atomic.Bool // set by Log.DeferSyncs

	mu      sync.Mutex     // guards pending
	pending []pendingWrite // oldest first
}

// pendingWrite describes one call to StoreLogs.
type pendingWrite struct {
	first uint64 // lowest index of its entries
	seq   uint64 // sequence number from syncer.finishWrite
}

// add records a write whose sync StoreLogs did not wait for.
func (d *deferred) add(w pendingWrite) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.prune()
	d.pending = append(d.pending, w)
}

// prune forgets the writes that have become durable. The caller must hold mu.
func (d *deferred) prune() {
	durable := d.syncer.durable()
	n := 0
	for n < len(d.pending) && d.pending[n].seq <= durable {
		n++
	}
	d.pending = append(d.pending[:0], d.pending[n:]...)
}

// Durable implements Durability. It returns the index just below the lowest unsynced entry. This is conservative: an
// unsynced entry lowers the result even if it has since been overwritten.
func (d *deferred) Durable() uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.prune()
	durable := uint64(math.MaxUint64)
	for _, w := range d.pending {
		durable = min(durable, w.first-1)
	}
	return durable
}

// When implements Durability. It waits for the newest write that starts at or before index. Any later write starts
// after index, so it cannot contain the entry.
func (d *deferred) When(index uint64, done func(error)) {
	d.mu.Lock()
	var seq uint64 // 0 if the entry is already durable
	for _, w := range d.pending {
		if w.first <= index {
			seq = w.seq
		}
	}
	d.mu.Unlock()

	d.syncer.when(seq, done)
}

// mayDefer reports whether StoreLogs may return before logs are durable. Only commands qualify, because Raft itself
// acts on other entries, such as configuration changes, as soon as StoreLogs returns.
func (d *deferred) mayDefer(logs []*raft.Log) bool {
	if !d.enabled.Load() {
		return false
	}

	for _, l := range logs {
		if l.Type != raft.LogCommand {
			return false
		}
	}
	return true
}
