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

// reader is the database or a snapshot of it, from which batches and views read.
type reader interface {
	Get(key []byte) ([]byte, io.Closer, error)
	NewIter(o *pebble.IterOptions) (*pebble.Iterator, error)
}

// batch keeps its writes in an ordered tree. A key that is written repeatedly is stored once, reads find the batch's
// own writes without one of Pebble's indexed batches, and keys reach the memtable in order, which makes inserting them
// cheap.
type batch struct {
	s       *Shard
	writes  btree.Map[string, write] // by key, with the shard's prefix
	key     []byte                   // scratch
	pending io.Closer                // holds the block of the value that Get returned last
	before  *batch                   // previous batch; nil once that is committed
	spent   bool                     // set by Next and Close

	iterators int  // open ones that read writes
	shared    bool // one of them was opened since the last write

	committing bool
	committed  chan struct{} // closed when the commit has ended
	err        error         // result of the commit
}

type write struct {
	value   []byte
	deleted bool
}

// NewBatch returns a new batch. A shard has one chain of batches at a time: this one and those that Next returns.
func (s *Shard) NewBatch() kv.Batch { return s.batchAfter(nil) }

func (s *Shard) batchAfter(before *batch) *batch {
	return &batch{s: s, before: before, committed: make(chan struct{})}
}

func (b *batch) full(key []byte) []byte {
	b.key = append(append(b.key[:0], b.s.prefix...), key...)
	return b.key
}

func (b *batch) release() {
	if b.pending != nil {
		_ = b.pending.Close() // releases a cached block; Pebble's closer has no failure
		b.pending = nil
	}
}

func (b *batch) Get(key []byte) ([]byte, error) {
	full := b.full(key)
	w, ok := b.writes.Get(string(full))
	if !ok {
		under, err := b.under()
		if err != nil {
			return nil, err
		}
		if under != nil {
			w, ok = under.writes.Get(string(full))
		}
	}

	if ok {
		if w.deleted {
			return nil, kv.ErrNotFound
		}
		return w.value, nil
	}

	b.release()
	b.s.reads.Add(1)

	if m := b.s.move(); m != nil {
		snap := b.s.e.db.NewSnapshot()
		defer snap.Close()
		value, err := m.get(snap, b.s, key)
		return value, b.s.e.stopIfDamaged(err)
	}

	value, closer, err := get(b.s.e.db, full)
	b.pending = closer
	return value, b.s.e.stopIfDamaged(err)
}

// under returns the previous batch if it may not be in the database yet.
func (b *batch) under() (*batch, error) {
	if b.before == nil {
		return nil, nil
	}

	select {
	case <-b.before.committed:
		return nil, b.Wait()
	default:
		return b.before, nil
	}
}

func get(r reader, full []byte) ([]byte, io.Closer, error) {
	value, closer, err := r.Get(full)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, nil, kv.ErrNotFound
	}
	if err != nil {
		return nil, nil, fmt.Errorf("read: %w", err)
	}

	if len(value) == 0 { // this is also what Pebble returns for a damaged blob, whose error only Close reports
		if err := closer.Close(); err != nil {
			return nil, nil, fmt.Errorf("read: %w", err)
		}
		return []byte{}, io.NopCloser(nil), nil
	}
	return value, closer, nil
}

// put copies value into a new slice, because Get may have returned the old one to a caller.
func (b *batch) put(key, value []byte, deleted bool) {
	// Open iterators must not see this write. After Copy, the tree copies each node before it changes it. That makes
	// scattered writes several times as expensive, so it waits for a write that really meets an iterator.
	if b.shared && b.iterators > 0 {
		b.writes.Copy()
	}
	b.shared = false
	b.writes.Set(string(b.full(key)), write{bytes.Clone(value), deleted})
}

func (b *batch) Set(key, value []byte) { b.put(key, value, false) }
func (b *batch) Delete(key []byte)     { b.put(key, nil, true) }

func (b *batch) Next() (kv.Batch, error) {
	switch {
	case b.spent:
		return nil, errors.New("storage: batch has already ended with Next or Close")
	case b.before != nil && !b.before.committing:
		return nil, errors.New("storage: the previous batch is not committed")
	}

	b.spent = true
	b.release()
	if err := b.Wait(); err != nil {
		return nil, err
	}
	return b.s.batchAfter(b), nil
}

func (b *batch) Commit() {
	b.committing = true
	b.s.writing.Store(b)

	go func() { // Next, Wait and Close of the next batch wait for it
		b.err = b.write()
		close(b.committed)
		if b.err == nil {
			b.s.writing.CompareAndSwap(b, nil)
		}
	}()
}

// Written waits until the batches whose Commit was called are in the database. Unlike their Wait, it may be called from any
// goroutine.
func (s *Shard) Written() error {
	b := s.writing.Load()
	if b == nil {
		return nil
	}
	<-b.committed
	return b.err
}

func (b *batch) Wait() error {
	if b.before == nil || !b.before.committing {
		return nil
	}

	<-b.before.committed
	if err := b.before.err; err != nil {
		return err
	}

	b.before = nil
	return nil
}

func (b *batch) write() error {
	const overhead = 12 // of a record: its kind and two lengths
	size := overhead
	for it := b.writes.Iter(); it.Next(); {
		size += overhead + len(it.Key()) + len(it.Value().value)
	}

	p := b.s.e.db.NewBatchWithSize(size)
	defer p.Close()

	if m := b.s.move(); m != nil {
		m.turn <- struct{}{}
		defer func() { <-m.turn }()
		for it := b.writes.Iter(); it.Next(); {
			if err := m.beforeWrite(p, []byte(it.Key()[prefixBytes:])); err != nil {
				return fmt.Errorf("fill batch of group %d: %w", b.s.group, err)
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
			return fmt.Errorf("fill batch of group %d: %w", b.s.group, err)
		}
	}

	b.s.writes.Add(uint64(b.writes.Len()))
	if err := p.Commit(pebble.NoSync); err != nil {
		return fmt.Errorf("commit batch of group %d: %w", b.s.group, err)
	}
	return nil
}

func (b *batch) Close() error {
	b.spent = true
	b.release()
	return b.Wait()
}

func (b *batch) Iter(lower, upper []byte) (kv.Iterator, error) {
	under, err := b.under() // before reading the database: a commit that ends in between would be missing from both
	if err != nil {
		return nil, err
	}

	it, err := b.stored(lower, upper)
	if err != nil {
		return nil, err
	}

	from, to := string(append(slices.Clone(b.s.prefix), lower...)), string(b.s.upper(upper))
	if under != nil {
		it = under.over(it, from, to)
	}
	return b.over(it, from, to), nil
}

func (b *batch) stored(lower, upper []byte) (kv.Iterator, error) {
	if m := b.s.move(); m != nil {
		snap := b.s.e.db.NewSnapshot()
		defer snap.Close() // iterators keep what they need
		return m.iter(snap, b.s, lower, upper)
	}
	return b.s.iter(b.s.e.db, lower, upper)
}

// over returns an iterator over stored with the batch's current writes to [from, to) on top.
func (b *batch) over(stored kv.Iterator, from, to string) kv.Iterator {
	own := b.writes.Iter()
	if !own.Seek(from) || own.Key() >= to {
		return stored
	}

	merged := &mergedIter{stored: stored, own: own, more: true, to: to}
	if !b.committing { // the batch may change while the iterator is in use
		b.iterators++
		b.shared = true
		merged.countedBy = b
	}
	return merged
}

func (s *Shard) upper(upper []byte) []byte {
	if upper == nil {
		return s.end
	}
	return append(slices.Clone(s.prefix), upper...)
}

func (s *Shard) iter(r reader, lower, upper []byte) (kv.Iterator, error) {
	s.reads.Add(1)
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: append(slices.Clone(s.prefix), lower...), UpperBound: s.upper(upper)})
	if err != nil {
		return nil, fmt.Errorf("iterate group %d: %w", s.group, err)
	}
	return &iterator{e: s.e, it: it}, nil
}

// iterator iterates over the stored keys of one shard and strips the shard's prefix.
type iterator struct {
	e       *Engine
	it      *pebble.Iterator
	started bool
	value   []byte
}

// Next also reads the value. A large one is in another file, and Value could not report that it is damaged.
func (i *iterator) Next() (ok bool) {
	if i.started {
		ok = i.it.Next()
	} else {
		i.started, ok = true, i.it.First()
	}

	if !ok {
		return false
	}

	var err error
	i.value, err = i.it.ValueAndErr() // Err returns it too
	return i.e.stopIfDamaged(err) == nil
}
func (i *iterator) Key() []byte   { return i.it.Key()[prefixBytes:] }
func (i *iterator) Value() []byte { return i.value }
func (i *iterator) Err() error    { return i.it.Error() }
func (i *iterator) Close() error  { return i.it.Close() }

// mergedIter iterates over stored with a batch's writes on top.
type mergedIter struct {
	stored kv.Iterator
	own    btree.MapIter[string, write] // keys have the shard's prefix
	more   bool                         // own is at a key that Next has not returned yet
	to     string
	valid  bool // stored is at a key that Next has not returned yet
	ended  bool // stored has no more keys
	key    []byte
	value  []byte

	countedBy *batch // nil if the batch no longer changes, and after Close
}

func (m *mergedIter) Next() bool {
	for {
		if !m.valid && !m.ended {
			m.valid = m.stored.Next()
			m.ended = !m.valid
		}

		if !m.more {
			return m.valid && m.takeStored()
		}

		key, w := m.own.Key()[prefixBytes:], m.own.Value()
		if m.valid {
			if string(m.stored.Key()) < key {
				return m.takeStored()
			}
			m.valid = string(m.stored.Key()) != key // a write to the same key hides the stored value
		}

		m.more = m.own.Next() && m.own.Key() < m.to
		if !w.deleted {
			m.key = append(m.key[:0], key...)
			m.value = w.value
			return true
		}
	}
}

func (m *mergedIter) takeStored() bool {
	m.key, m.value = append(m.key[:0], m.stored.Key()...), append([]byte(nil), m.stored.Value()...)
	m.valid = false
	return true
}

func (m *mergedIter) Key() []byte   { return m.key }
func (m *mergedIter) Value() []byte { return m.value }
func (m *mergedIter) Err() error    { return m.stored.Err() }

func (m *mergedIter) Close() error {
	if m.countedBy != nil {
		m.countedBy.iterators--
		m.countedBy = nil
	}
	return m.stored.Close()
}

// view is a read-only view of one shard at one moment. Close it soon: its reads may fail after a snapshot was installed
// into the shard.
type view struct {
	s       *Shard
	move    *move // nil unless rows were being moved
	snap    *pebble.EventuallyFileOnlySnapshot
	key     []byte
	pending io.Closer
}

// View returns a consistent view of the shard's current content.
func (s *Shard) View() kv.View {
	for {
		splits := s.e.splits.Load()
		m := s.move()
		spans := []pebble.KeyRange{s.span()}
		if m != nil {
			spans = m.spans()
		}

		snap := s.e.db.NewEventuallyFileOnlySnapshot(spans)
		if s.e.splits.Load() == splits {
			return &view{s: s, move: m, snap: snap}
		}
		_ = snap.Close() // it may include a split that began after m was read
	}
}

func (v *view) release() {
	if v.pending != nil {
		_ = v.pending.Close()
		v.pending = nil
	}
}

func (v *view) Get(key []byte) ([]byte, error) {
	v.s.reads.Add(1)
	if v.move != nil {
		value, err := v.move.get(v.snap, v.s, key)
		return value, v.s.e.stopIfDamaged(err)
	}

	v.release()
	v.key = append(append(v.key[:0], v.s.prefix...), key...)
	value, closer, err := get(v.snap, v.key)
	v.pending = closer
	return value, v.s.e.stopIfDamaged(err)
}

func (v *view) Iter(lower, upper []byte) (kv.Iterator, error) {
	if v.move != nil {
		return v.move.iter(v.snap, v.s, lower, upper)
	}
	return v.s.iter(v.snap, lower, upper)
}

func (v *view) Close() error {
	v.release()
	return v.snap.Close()
}
