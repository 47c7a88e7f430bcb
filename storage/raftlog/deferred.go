package raftlog

import (
	"math"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Durability reports which entries are on disk if StoreLogs does not wait for that. Raft's guarantees hold only for
// these entries; see Log.Defer.
type Durability interface {
	// Durable returns an index up to which all entries are on disk, or math.MaxUint64 if the whole log is.
	Durable() uint64
	// When calls done as soon as the entry that is now at index is on disk, with all entries before it, or with an
	// error if that will not happen. It calls done at once or later from another goroutine, which done must not block.
	When(index uint64, done func(error))
}

// deferred tracks the entries of a group that were written but may not be on disk yet.
type deferred struct {
	sync *syncer
	on   atomic.Bool

	mu      sync.Mutex
	pending []written // in the order of writing
}

// written is one call of StoreLogs.
type written struct {
	first  uint64 // lowest index of its entries
	writes uint64 // number of the write, see syncer.wrote
}

// add records a call of StoreLogs.
func (d *deferred) add(w written) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.prune()
	d.pending = append(d.pending, w)
}

// prune removes durable writes. The caller holds mu.
func (d *deferred) prune() {
	durable := d.sync.durable()
	n := 0
	for n < len(d.pending) && d.pending[n].writes <= durable {
		n++
	}
	d.pending = append(d.pending[:0], d.pending[n:]...)
}

// Durable implements Durability. It returns the index before the lowest one that is not on disk yet, even if that entry
// has been replaced since.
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

// When implements Durability. The current entry at index is part of the newest write that starts at or before it. Later
// writes start after it and do not contain it.
func (d *deferred) When(index uint64, done func(error)) {
	d.mu.Lock()
	writes := uint64(0)
	for _, w := range d.pending {
		if w.first <= index {
			writes = w.writes
		}
	}

	d.mu.Unlock()
	d.sync.when(writes, done)
}

// mayDefer reports whether StoreLogs may return before the entries are on disk. It may for commands only: Raft itself
// acts on other entries, such as configurations, as soon as StoreLogs returns.
func (d *deferred) mayDefer(logs []*raft.Log) bool {
	if !d.on.Load() {
		return false
	}

	for _, l := range logs {
		if l.Type != raft.LogCommand {
			return false
		}
	}
	return true
}
