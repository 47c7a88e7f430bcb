// Package fsmtest provides an in-memory store and encoding checks for state machine tests.
package fsmtest

import (
	"bytes"
	"errors"
	"maps"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// MemoryStore is the store of one shard, kept in a map. It is slow to iterate but simple.
type MemoryStore struct {
	Keys map[string][]byte
	// Child is the store of the child shard that the last Split created.
	Child *MemoryStore
}

// NewMemoryStore returns an empty store.
func NewMemoryStore() *MemoryStore { return &MemoryStore{Keys: make(map[string][]byte)} }

// NewBatch implements fsm.Store.
func (s *MemoryStore) NewBatch() kv.Batch { return &batch{store: s, changes: make(map[string][]byte)} }

// View implements fsm.Store.
func (s *MemoryStore) View() kv.View { return &batch{store: s.Clone()} }

// Split implements fsm.Splitter.
func (s *MemoryStore) Split(split kv.Split) error {
	s.Child = NewMemoryStore()
	for key, value := range s.Keys {
		stays, inherited, moves := split.Divide(split.At, []byte(key), value)
		if moves {
			s.Child.Keys[key] = append([]byte{}, inherited...)
		}
		if !stays {
			delete(s.Keys, key)
		}
	}

	for _, row := range split.Lower {
		s.Keys[string(row.Key)] = row.Value
	}

	for _, row := range split.Upper {
		s.Child.Keys[string(row.Key)] = row.Value
	}
	return nil
}

// Clone returns a copy of the store.
func (s *MemoryStore) Clone() *MemoryStore { return &MemoryStore{Keys: maps.Clone(s.Keys)} }

// Equal reports whether both stores have the same keys with the same values.
func (s *MemoryStore) Equal(other *MemoryStore) bool {
	return maps.EqualFunc(s.Keys, other.Keys, bytes.Equal)
}

// batch collects changes until Commit; a nil value means that the key is deleted.
type batch struct {
	store     *MemoryStore
	prevBatch *batch // previous batch, which may not be committed yet, or nil
	changes   map[string][]byte
	committed bool
}

func (b *batch) Get(key []byte) ([]byte, error) {
	value, ok := b.changes[string(key)]
	if !ok && b.prevBatch != nil {
		value, ok = b.prevBatch.changes[string(key)]
	}
	if !ok {
		value = b.store.Keys[string(key)]
	}
	if value == nil {
		return nil, kv.ErrNotFound
	}
	return value, nil
}

func (b *batch) Set(key, value []byte) {
	b.changes[string(key)] = append(make([]byte, 0, len(value)), value...)
}

func (b *batch) Delete(key []byte) { b.changes[string(key)] = nil }

func (b *batch) apply(to map[string][]byte) {
	for k, v := range b.changes {
		if v == nil {
			delete(to, k)
		} else {
			to[k] = v
		}
	}
}

func (b *batch) Next() (kv.Batch, error) {
	if b.prevBatch != nil && !b.prevBatch.committed {
		return nil, errors.New("the previous batch is not committed")
	}
	b.prevBatch = nil // already in the store
	return &batch{store: b.store, prevBatch: b, changes: make(map[string][]byte)}, nil
}

func (b *batch) Commit() {
	b.apply(b.store.Keys)
	b.committed = true
}

func (b *batch) Wait() error  { return nil }
func (b *batch) Close() error { return nil }

func (b *batch) Iter(lower, upper []byte) (kv.Iterator, error) {
	all := maps.Clone(b.store.Keys)
	if b.prevBatch != nil {
		b.prevBatch.apply(all)
	}

	b.apply(all)
	it := &iterator{all: all}
	for _, k := range slices.Sorted(maps.Keys(all)) {
		if k >= string(lower) && (upper == nil || k < string(upper)) {
			it.keys = append(it.keys, k)
		}
	}
	return it, nil
}

type iterator struct {
	all  map[string][]byte
	keys []string
	at   int
}

func (it *iterator) Next() bool    { it.at++; return it.at <= len(it.keys) }
func (it *iterator) Key() []byte   { return []byte(it.keys[it.at-1]) }
func (it *iterator) Value() []byte { return it.all[it.keys[it.at-1]] }
func (it *iterator) Err() error    { return nil }
func (it *iterator) Close() error  { return nil }
