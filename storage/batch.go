package storage

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/tidwall/btree"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// reader is the read interface shared by a Pebble database and its snapshots.
type reader interface {
	Get(key []byte) ([]byte, io.Closer, error)
	NewIter(o *pebble.IterOptions) (*pebble.Iterator, error)
}

// batch implements kv.Batch by buffering writes in a B-tree. This deduplicates repeated writes to a key, lets reads see
// the batch's own writes without a Pebble indexed batch, and delivers keys to the memtable in sorted order, which makes
// insertion cheap.
//
// Batches are pipelined: a batch is filled while its predecessor commits in the background. A batch has no lock. It belongs to one
// goroutine, and its writes field is immutable from Commit on, so the commit goroutine and the next batch can both read that field.
type batch struct {
	shard  *Shard
	writes btree.Map[string, write] // keys include the shard's prefix
	keyBuf []byte                   // scratch buffer of fullKey
	prev   *batch                   // the previous batch; nil once its commit is known to have succeeded
	ended  bool                     // set by Next and Close

	// Copy-on-write state of writes; see put.
	openIterators int  // number of open iterators over writes
	treeShared    bool // an iterator has been opened since the last write

	committing bool          // Commit has been called
	committed  chan struct{} // closed when the commit has finished
	err        error         // result of the commit; valid once committed is closed
}

// write is a buffered Set or Delete.
type write struct {
	value   []byte
	deleted bool
}

// NewBatch starts a chain of batches, which is continued with Next. A shard may have only one active chain at a time.
func (s *Shard) NewBatch() kv.Batch { return s.batchAfter(nil) }

func (s *Shard) batchAfter(prev *batch) *batch {
	return &batch{shard: s, prev: prev, committed: make(chan struct{})}
}

// fullKey prepends the shard's prefix to key. The result is valid until the next call.
func (b *batch) fullKey(key []byte) []byte {
	b.keyBuf = append(append(b.keyBuf[:0], b.shard.prefix...), key...)
	return b.keyBuf
}

// Get implements kv.Reader. It searches this batch, then the previous batch, then the database.
func (b *batch) Get(key []byte) ([]byte, error) {
	full := b.fullKey(key)
	w, ok := b.writes.Get(string(full))
	if !ok {
		prev, err := b.uncommittedPrev()
		if err != nil {
			return nil, err
		}
		if prev != nil {
			w, ok = prev.writes.Get(string(full))
		}
	}

	if ok {
		if w.deleted {
			return nil, kv.ErrNotFound
		}
		return w.value, nil
	}

	b.shard.reads.Add(1)

	// During a row move (the background phase of a split), a lookup reads several keys, which must come from the same snapshot.
	if m := b.shard.move(); m != nil {
		snap := b.shard.engine.db.NewSnapshot()
		defer snap.Close()
		value, err := m.get(snap, b.shard, key)
		return value, b.shard.engine.exitIfCorrupt(err)
	}

	// Copy the value: an open closer keeps Pebble from deleting any table that exists now, and an idle shard's batch lives indefinitely.
	value, err := getCopy(b.shard.engine.db, full)
	return value, b.shard.engine.exitIfCorrupt(err)
}

// uncommittedPrev returns the previous batch if its writes may not have reached the database yet, and nil otherwise. It
// returns an error if the previous commit failed.
func (b *batch) uncommittedPrev() (*batch, error) {
	if b.prev == nil {
		return nil, nil
	}

	select {
	case <-b.prev.committed:
		return nil, b.Wait()
	default:
		return b.prev, nil
	}
}

// get reads a prefixed key. The value is valid until the closer is closed. A missing key yields kv.ErrNotFound.
func get(r reader, full []byte) ([]byte, io.Closer, error) {
	value, closer, err := r.Get(full)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, nil, kv.ErrNotFound
	}
	if err != nil {
		return nil, nil, fmt.Errorf("read: %w", err)
	}

	// Pebble also returns an empty value when a blob file is corrupt, and reports that error only from Close.
	if len(value) == 0 {
		if err := closer.Close(); err != nil {
			return nil, nil, fmt.Errorf("read: %w", err)
		}
		return []byte{}, io.NopCloser(nil), nil
	}
	return value, closer, nil
}

// put buffers a write. It never reuses the old value's slice, because a caller of Get may still hold it.
func (b *batch) put(key, value []byte, deleted bool) {
	// Open iterators must not see this write. Copy switches the tree to copy-on-write, which makes scattered writes
	// much more expensive, so it is deferred until a write actually overlaps with an open iterator.
	if b.treeShared && b.openIterators > 0 {
		b.writes.Copy()
	}
	b.treeShared = false

	b.writes.Set(string(b.fullKey(key)), write{bytes.Clone(value), deleted})
}

func (b *batch) Set(key, value []byte) { b.put(key, value, false) }
func (b *batch) Delete(key []byte)     { b.put(key, nil, true) }

// Next implements kv.Batch.
func (b *batch) Next() (kv.Batch, error) {
	switch {
	case b.ended:
		return nil, errors.New("storage: batch has already ended with Next or Close")
	case b.prev != nil && !b.prev.committing:
		return nil, errors.New("storage: the previous batch is not committed")
	}

	b.ended = true
	if err := b.Wait(); err != nil {
		return nil, err
	}
	return b.shard.batchAfter(b), nil
}

// Commit implements kv.Batch.
func (b *batch) Commit() {
	b.committing = true
	b.shard.lastCommit.Store(b)

	// The next batch waits for this goroutine in Next, Wait and Close.
	go func() {
		b.err = b.write()
		close(b.committed)
		if b.err == nil {
			b.shard.lastCommit.CompareAndSwap(b, nil)
		}
	}()
}

// WaitForCommits blocks until every batch whose Commit has been called is visible in the database, and returns the
// error of a failed commit. It does not sync. Unlike kv.Batch.Wait, it may be called from any goroutine.
func (s *Shard) WaitForCommits() error {
	b := s.lastCommit.Load()
	if b == nil {
		return nil
	}
	<-b.committed
	return b.err
}

// Wait implements kv.Batch.
func (b *batch) Wait() error {
	if b.prev == nil || !b.prev.committing {
		return nil
	}

	<-b.prev.committed
	if err := b.prev.err; err != nil {
		return err
	}

	b.prev = nil
	return nil
}

// write commits the buffered writes to Pebble as one atomic, unsynced batch. It runs on the commit goroutine.
func (b *batch) write() error {
	const overhead = 12 // bytes per Pebble record: the kind and two lengths
	size := overhead
	for it := b.writes.Iter(); it.Next(); {
		size += overhead + len(it.Key()) + len(it.Value().value)
	}

	p := b.shard.engine.db.NewBatchWithSize(size)
	defer p.Close()

	// During a row move, each key must be settled (divided between parent and child; see split.go) before it is overwritten. The lock
	// is held until the commit has finished, so that no other writer settles the same keys in between.
	if m := b.shard.move(); m != nil {
		m.lock()
		defer m.unlock()

		for it := b.writes.Iter(); it.Next(); {
			if err := m.ensureSettled(p, []byte(it.Key()[prefixBytes:])); err != nil {
				return fmt.Errorf("fill batch of group %d: %w", b.shard.group, err)
			}
		}
	}

	var key []byte
	for it := b.writes.Iter(); it.Next(); {
		w := it.Value()
		key = append(key[:0], it.Key()...)

		var err error
		if w.deleted {
			err = p.Delete(key, nil)
		} else {
			err = p.Set(key, w.value, nil)
		}
		if err != nil {
			return fmt.Errorf("fill batch of group %d: %w", b.shard.group, err)
		}
	}

	b.shard.writes.Add(uint64(b.writes.Len()))
	if err := p.Commit(pebble.NoSync); err != nil {
		return fmt.Errorf("commit batch of group %d: %w", b.shard.group, err)
	}
	return nil
}

// Close implements kv.Batch.
func (b *batch) Close() error {
	b.ended = true
	return b.Wait()
}

// Iter implements kv.Reader. It layers the previous batch and then this batch over the database.
func (b *batch) Iter(lower, upper []byte) (kv.Iterator, error) {
	// Check the previous batch before opening the database iterator. In the opposite order, a commit that finished
	// between the two steps would be missing from both sources.
	prev, err := b.uncommittedPrev()
	if err != nil {
		return nil, err
	}

	it, err := b.storedIter(lower, upper)
	if err != nil {
		return nil, err
	}

	from := string(append(slices.Clone(b.shard.prefix), lower...))
	to := string(b.shard.upperBound(upper))
	if prev != nil {
		it = prev.overlay(it, from, to)
	}
	return b.overlay(it, from, to), nil
}

// storedIter returns an iterator over the shard's committed rows in [lower, upper).
func (b *batch) storedIter(lower, upper []byte) (kv.Iterator, error) {
	if m := b.shard.move(); m != nil {
		snap := b.shard.engine.db.NewSnapshot()
		defer snap.Close() // a Pebble iterator stays valid after its snapshot is closed
		return m.iter(snap, b.shard, lower, upper)
	}
	return b.shard.iter(b.shard.engine.db, lower, upper)
}

// overlay returns an iterator that merges the batch's current writes in [from, to) into stored. Both bounds include the
// shard's prefix.
func (b *batch) overlay(stored kv.Iterator, from, to string) kv.Iterator {
	own := b.writes.Iter()
	if !own.Seek(from) || own.Key() >= to {
		return stored
	}

	merged := &mergedIter{stored: stored, buffered: own, bufferedValid: true, to: to}
	if !b.committing { // the batch may change while the iterator is in use
		b.openIterators++
		b.treeShared = true
		merged.countedBy = b
	}
	return merged
}

// upperBound returns the prefixed form of an exclusive upper bound. A nil bound means the end of the shard.
func (s *Shard) upperBound(upper []byte) []byte {
	if upper == nil {
		return s.end
	}
	return append(slices.Clone(s.prefix), upper...)
}

// iter returns an iterator over the keys stored under the shard's prefix. It does not take row moves into account.
func (s *Shard) iter(r reader, lower, upper []byte) (kv.Iterator, error) {
	s.reads.Add(1)
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: append(slices.Clone(s.prefix), lower...), UpperBound: s.upperBound(upper)})
	if err != nil {
		return nil, fmt.Errorf("iterate group %d: %w", s.group, err)
	}
	return &iterator{engine: s.engine, it: it}, nil
}

// iterator iterates over the stored keys of one shard and strips the shard's prefix.
type iterator struct {
	engine  *Engine
	it      *pebble.Iterator
	started bool
	value   []byte
}

// Next reads the value eagerly. A large value is stored in a blob file and reading it can fail, but Value cannot return
// an error.
func (i *iterator) Next() (ok bool) {
	if i.started {
		ok = i.it.Next()
	} else {
		i.started = true
		ok = i.it.First()
	}
	if !ok {
		return false
	}

	var err error
	i.value, err = i.it.ValueAndErr() // Err reports the same error
	return i.engine.exitIfCorrupt(err) == nil
}

func (i *iterator) Key() []byte   { return i.it.Key()[prefixBytes:] }
func (i *iterator) Value() []byte { return i.value }
func (i *iterator) Err() error    { return i.it.Error() }
func (i *iterator) Close() error  { return i.it.Close() }

// mergedIter merges a batch's buffered writes into an underlying iterator. A buffered write shadows a stored row with
// the same key, and a buffered delete hides it.
type mergedIter struct {
	stored      kv.Iterator
	storedValid bool // stored is positioned at a key that Next has not returned yet
	storedDone  bool // stored is exhausted

	buffered      btree.MapIter[string, write] // keys include the shard's prefix
	bufferedValid bool                         // buffered is positioned at a key that Next has not returned yet
	to            string                       // exclusive upper bound of buffered

	// The current row.
	key   []byte
	value []byte

	countedBy *batch // the batch whose openIterators includes this iterator; nil if that batch was immutable, or after Close
}

func (m *mergedIter) Next() bool {
	for {
		if !m.storedValid && !m.storedDone {
			m.storedValid = m.stored.Next()
			m.storedDone = !m.storedValid
		}

		if !m.bufferedValid {
			return m.storedValid && m.takeStored()
		}

		// Return whichever source has the smaller key.
		key := m.buffered.Key()[prefixBytes:]
		w := m.buffered.Value()
		if m.storedValid {
			if string(m.stored.Key()) < key {
				return m.takeStored()
			}
			m.storedValid = string(m.stored.Key()) != key // a write to the same key hides the stored value
		}

		m.bufferedValid = m.buffered.Next() && m.buffered.Key() < m.to
		if !w.deleted {
			m.key = append(m.key[:0], key...)
			m.value = w.value
			return true
		}
	}
}

// takeStored makes the stored row the current one. It always returns true.
func (m *mergedIter) takeStored() bool {
	m.key = append(m.key[:0], m.stored.Key()...)
	m.value = append([]byte(nil), m.stored.Value()...)
	m.storedValid = false
	return true
}

func (m *mergedIter) Key() []byte   { return m.key }
func (m *mergedIter) Value() []byte { return m.value }
func (m *mergedIter) Err() error    { return m.stored.Err() }

func (m *mergedIter) Close() error {
	if m.countedBy != nil {
		m.countedBy.openIterators--
		m.countedBy = nil
	}
	return m.stored.Close()
}

// view implements kv.View with a Pebble snapshot. Views should be short-lived: reads may fail once a Raft snapshot has
// been installed into the shard.
type view struct {
	shard       *Shard
	move        *move // the row move in progress when the view was created, or nil
	snap        *pebble.EventuallyFileOnlySnapshot
	keyBuf      []byte    // scratch buffer
	valueCloser io.Closer // pins the value that Get returned last
}

// View returns a consistent view of the shard's current content.
func (s *Shard) View() kv.View {
	for {
		splits := s.engine.splits.Load()
		m := s.move()
		spans := []pebble.KeyRange{s.span()}
		if m != nil {
			spans = m.spans()
		}

		snap := s.engine.db.NewEventuallyFileOnlySnapshot(spans)
		if s.engine.splits.Load() == splits {
			return &view{shard: s, move: m, snap: snap}
		}

		// A split began after m was loaded. The snapshot may include that split, so start again.
		_ = snap.Close()
	}
}

func (v *view) release() {
	if v.valueCloser != nil {
		_ = v.valueCloser.Close()
		v.valueCloser = nil
	}
}

func (v *view) Get(key []byte) ([]byte, error) {
	v.shard.reads.Add(1)
	if v.move != nil {
		value, err := v.move.get(v.snap, v.shard, key)
		return value, v.shard.engine.exitIfCorrupt(err)
	}

	v.release()
	v.keyBuf = append(append(v.keyBuf[:0], v.shard.prefix...), key...)
	value, closer, err := get(v.snap, v.keyBuf)
	v.valueCloser = closer
	return value, v.shard.engine.exitIfCorrupt(err)
}

func (v *view) Iter(lower, upper []byte) (kv.Iterator, error) {
	if v.move != nil {
		return v.move.iter(v.snap, v.shard, lower, upper)
	}
	return v.shard.iter(v.snap, lower, upper)
}

func (v *view) Close() error {
	v.release()
	return v.snap.Close()
}
