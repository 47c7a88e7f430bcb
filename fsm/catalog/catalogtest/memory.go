// Package catalogtest provides an in-memory store and shard for tests of the catalog and its readers. Views of the store
// are cheap, and the shard runs additional consistency checks.
package catalogtest

import (
	"bytes"
	"sync/atomic"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// MemoryStore is the store of one shard. Its content is an immutable tree, so a view or a batch is just a pointer to a root,
// and even large states can be checked after each step. There may be one writer and any number of readers.
type MemoryStore struct {
	root atomic.Pointer[node]
	// Writes counts the committed writes, including those that changed nothing. It excludes the bookkeeping keys of
	// fsm.Machine.
	Writes int
	// Child is the store of the child shard that the last Split created.
	Child *MemoryStore
}

// NewBatch implements fsm.Store.
func (s *MemoryStore) NewBatch() kv.Batch { return &view{store: s, root: s.root.Load()} }

// View implements fsm.Store.
func (s *MemoryStore) View() kv.View { return &view{root: s.root.Load()} }

// Split implements fsm.Splitter. Existing batches do not see the split, so the machine must be reloaded.
func (s *MemoryStore) Split(split kv.Split) error {
	s.Child = new(MemoryStore)
	lower := s.NewBatch()
	upper := s.Child.NewBatch()
	it, err := s.View().Iter(nil, nil)
	if err != nil {
		return err
	}

	for it.Next() {
		stays, inherited, moves := split.Divide(split.At, it.Key(), it.Value())
		if moves {
			upper.Set(it.Key(), inherited)
		}
		if !stays {
			lower.Delete(it.Key())
		}
	}

	for _, row := range split.Lower {
		lower.Set(row.Key, row.Value)
	}

	for _, row := range split.Upper {
		upper.Set(row.Key, row.Value)
	}

	lower.Commit()
	upper.Commit()
	return it.Close()
}

// Equal reports whether both stores have the same keys with the same values.
func (s *MemoryStore) Equal(other *MemoryStore) bool { return s.root.Load().equal(other.root.Load()) }

// node is a node of a treap: a binary search tree by key, and a max-heap by weight. A weight is the hash of its key, so
// equal content always produces an identical tree.
type node struct {
	key         string
	value       []byte
	weight      uint64
	left, right *node
}

func (n *node) get(key string) ([]byte, bool) {
	for n != nil {
		switch {
		case key < n.key:
			n = n.left
		case key > n.key:
			n = n.right
		default:
			return n.value, true
		}
	}
	return nil, false
}

// split returns the parts of the tree before and after key. It drops key itself.
func (n *node) split(key string) (left, right *node) {
	if n == nil {
		return nil, nil
	}

	switch {
	case key < n.key:
		c := *n
		left, c.left = n.left.split(key)
		return left, &c
	case key > n.key:
		c := *n
		c.right, right = n.right.split(key)
		return &c, right
	}

	return n.left, n.right
}

func (n *node) set(added *node) *node {
	if n == nil || added.weight > n.weight || added.key == n.key {
		added.left, added.right = n.split(added.key)
		return added
	}

	c := *n
	if added.key < n.key {
		c.left = n.left.set(added)
	} else {
		c.right = n.right.set(added)
	}
	return &c
}

func (n *node) remove(key string) *node {
	if _, found := n.get(key); !found {
		return n
	}
	if n.key == key {
		return merge(n.left, n.right)
	}

	c := *n
	if key < n.key {
		c.left = n.left.remove(key)
	} else {
		c.right = n.right.remove(key)
	}
	return &c
}

func merge(left, right *node) *node {
	switch {
	case left == nil:
		return right
	case right == nil:
		return left
	case left.weight > right.weight:
		c := *left
		c.right = merge(left.right, right)
		return &c
	}

	c := *right
	c.left = merge(left, right.left)
	return &c
}

func (n *node) equal(o *node) bool {
	if n == o {
		return true
	}
	return n != nil && o != nil && n.key == o.key && bytes.Equal(n.value, o.value) && n.left.equal(o.left) && n.right.equal(o.right)
}

// view implements kv.View and, if store is set, kv.Batch.
type view struct {
	store  *MemoryStore
	root   *node
	writes int
	next   *view // the next batch, which must also see later writes to this one
}

func (v *view) Get(key []byte) ([]byte, error) {
	value, found := v.root.get(string(key))
	if !found {
		return nil, kv.ErrNotFound
	}
	return value, nil
}

func (v *view) Set(key, value []byte) {
	v.countWrite(key)
	k := string(key)
	for ; v != nil; v = v.next {
		v.root = v.root.set(&node{key: k, value: bytes.Clone(value), weight: xxh3.HashString(k)})
	}
}

func (v *view) Delete(key []byte) {
	v.countWrite(key)
	for ; v != nil; v = v.next {
		v.root = v.root.remove(string(key))
	}
}

// countWrite counts a write toward MemoryStore.Writes. Keys that begin with 0 belong to fsm.Machine and are not counted.
func (v *view) countWrite(key []byte) {
	if key[0] != 0 {
		v.writes++
	}
}

func (v *view) Next() (kv.Batch, error) {
	v.next = &view{store: v.store, root: v.root}
	return v.next, nil
}

func (v *view) Commit() {
	v.store.root.Store(v.root)
	v.store.Writes += v.writes
	v.next = nil
}

func (v *view) Wait() error  { return nil }
func (v *view) Close() error { return nil }

func (v *view) Iter(lower, upper []byte) (kv.Iterator, error) {
	it := &iterator{upper: upper}
	from := string(lower)
	for n := v.root; n != nil; {
		if n.key >= from {
			it.path = append(it.path, n)
			n = n.left
		} else {
			n = n.right
		}
	}
	return it, nil
}

// iterator is an in-order traversal. path is a stack of the nodes that are still to be visited, with the next one on top.
type iterator struct {
	upper   []byte
	path    []*node
	current *node
}

func (it *iterator) Next() bool {
	if len(it.path) == 0 {
		return false
	}

	it.current = it.path[len(it.path)-1]
	it.path = it.path[:len(it.path)-1]
	if it.upper != nil && it.current.key >= string(it.upper) {
		it.path = nil
		return false
	}

	for n := it.current.right; n != nil; n = n.left {
		it.path = append(it.path, n)
	}
	return true
}

func (it *iterator) Key() []byte   { return []byte(it.current.key) }
func (it *iterator) Value() []byte { return it.current.value }
func (it *iterator) Err() error    { return nil }
func (it *iterator) Close() error  { return nil }
