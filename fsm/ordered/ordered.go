// Package ordered stores ordered sets as B+trees. Each tree node (a page) is one row of a state machine.
//
// The key-value store is ordered too, but its iterators are a poor fit for a queue: opening an iterator flushes all dirty
// rows, and finding the head means skipping the tombstones of everything that was dequeued before. Pages are found by key
// and stay in the row cache, so the cost of an operation hardly depends on the size of the set.
package ordered

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Key is an element of a set. Keys are ordered by Rank, then by ID.
type Key struct{ Rank, ID uint64 }

// Compare returns -1, 0 or 1 if k is less than, equal to or greater than other.
func (k Key) Compare(other Key) int {
	if k.Rank != other.Rank {
		return cmp.Compare(k.Rank, other.Rank)
	}
	return cmp.Compare(k.ID, other.ID)
}

// Set is the name of an ordered set. Each page is a row whose key is the name followed by an 8-byte page number. An empty
// set has no rows.
type Set string

// SetOf returns the set to which the row with this key belongs.
func SetOf(rowKey []byte) Set { return Set(rowKey[:len(rowKey)-8]) }

const (
	rootPage = 0
	// maxKeys is the number of keys above which a page is split. Replicas must agree on it.
	maxKeys = 128
)

// page is a node of the tree. Pages are deleted when they are empty and are never merged, because queues empty them in
// order anyway.
type page struct {
	keys     []Key    // in an inner page, keys[i] is the lower bound of children[i+1]
	children []uint64 // empty in a leaf
	lastPage uint64   // in the root, the highest page number so far
}

func (p *page) leaf() bool { return len(p.children) == 0 }

// find returns the position of k if p is a leaf, and otherwise the index of the child whose range includes k.
func (p *page) find(k Key) (i int, found bool) {
	switch n := len(p.keys); { // queues mostly add at the end and take from the start
	case n == 0 || p.keys[n-1].Compare(k) < 0:
		i = n
	case k.Compare(p.keys[0]) <= 0:
		found = k == p.keys[0]
	default:
		i, found = slices.BinarySearchFunc(p.keys, k, Key.Compare)
	}

	if found && !p.leaf() {
		i++
	}
	return i, found
}

// Append implements fsm.Row. Each key is stored as its difference from the previous one.
func (p *page) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, p.lastPage)
	dst = binary.AppendUvarint(dst, uint64(len(p.keys)))
	var previous Key
	for _, k := range p.keys {
		dst = binary.AppendUvarint(dst, k.Rank-previous.Rank)
		dst = binary.AppendVarint(dst, int64(k.ID-previous.ID))
		previous = k
	}

	for _, child := range p.children {
		dst = binary.AppendUvarint(dst, child)
	}
	return dst
}

func decodePage(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	p := &page{lastPage: d.Uvarint()}

	p.keys = make([]Key, d.Count(2))
	var k Key
	for i := range p.keys {
		k = Key{k.Rank + d.Uvarint(), k.ID + uint64(d.Varint())}
		p.keys[i] = k
	}

	// Only inner pages have children after their keys. A page without keys is an inner page with a single child.
	if len(d.Rest()) > 0 || len(p.keys) == 0 {
		p.children = make([]uint64, len(p.keys)+1)
		for i := range p.children {
			p.children[i] = d.Uvarint()
		}
	}
	return p, d.Finish("page of an ordered set")
}

func (s Set) key(number uint64) []byte {
	return binary.BigEndian.AppendUint64(append(make([]byte, 0, 64), s...), number)
}

// load returns the page with the given number. It returns nil for the root of an empty set; any other missing page is an
// error.
func (s Set) load(r message.Reader, number uint64) (*page, error) {
	row, err := message.ReadRow(r, s.key(number), decodePage)
	if err == nil && row == nil && number != rootPage {
		err = fmt.Errorf("%w: page %d of an ordered set is missing", fsm.ErrCorrupt, number)
	}
	p, _ := row.(*page)
	return p, err
}

// pathElement is a page on the path from the root to a key.
type pathElement struct {
	*page
	number uint64
	at     int // position of the child or key
}

// descend walks from the root to the leaf where k belongs, and appends each page that it visits to path. found reports whether
// the set contains k. The path is empty if the set is empty.
func (s Set) descend(r message.Reader, k Key, path []pathElement) (_ []pathElement, found bool, err error) {
	for number := uint64(rootPage); ; {
		p, err := s.load(r, number)
		if p == nil || err != nil {
			return nil, false, err
		}

		at, found := p.find(k)
		path = append(path, pathElement{p, number, at})
		if p.leaf() {
			return path, found, nil
		}
		number = p.children[at]
	}
}

// Insert adds k to the set. It does nothing if k is already present.
func (s Set) Insert(tx *fsm.Tx, k Key) error {
	path, found, err := s.descend(tx, k, make([]pathElement, 0, 4))
	if found || err != nil {
		return err
	}

	if len(path) == 0 {
		tx.PutRow(s.key(rootPage), &page{keys: []Key{k}})
		return nil
	}

	root := path[0].page
	atEnd := !slices.ContainsFunc(path, func(p pathElement) bool { return p.at < len(p.keys) })

	// Insert into the leaf. While a page overflows, split it and insert the new page and its lower bound into the parent.
	var child uint64
	for _, p := range slices.Backward(path) {
		p.keys = slices.Insert(p.keys, p.at, k)
		if !p.leaf() {
			p.children = slices.Insert(p.children, p.at+1, child)
		}

		tx.PutRow(s.key(p.number), p.page)
		if len(p.keys) <= maxKeys {
			return nil
		}

		var right *page
		k, right = p.split(atEnd)
		child = s.addPage(tx, root, right)
	}

	// The root has split too. It must remain page 0, so its left half moves to a new page.
	left := s.addPage(tx, root, &page{keys: root.keys, children: root.children})
	root.keys = []Key{k}
	root.children = []uint64{left, child}
	return nil
}

// split moves the upper half of p to a new page, and returns it with its lower bound. If atEnd is true, meaning that the new
// key is the largest in the set, it moves only the last key, so that inserting keys in ascending order produces full pages.
func (p *page) split(atEnd bool) (bound Key, right *page) {
	at := maxKeys / 2
	if atEnd {
		at = maxKeys
	}

	bound, right = p.keys[at], &page{keys: append(make([]Key, 0, maxKeys+1), p.keys[at:]...)}
	p.keys = p.keys[:at]
	if !p.leaf() {
		right.keys, right.children = right.keys[1:], slices.Clone(p.children[at+1:])
		p.children = p.children[:at+1]
	}
	return bound, right
}

func (s Set) addPage(tx *fsm.Tx, root, p *page) uint64 {
	root.lastPage++
	tx.PutRow(s.key(rootPage), root)
	tx.PutRow(s.key(root.lastPage), p)
	return root.lastPage
}

// Delete removes k from the set. It does nothing if k is absent.
func (s Set) Delete(tx *fsm.Tx, k Key) error {
	path, found, err := s.descend(tx, k, make([]pathElement, 0, 4))
	if !found || err != nil {
		return err
	}

	for _, p := range slices.Backward(path) {
		switch {
		case p.leaf() && len(p.keys) > 1:
			p.keys = slices.Delete(p.keys, p.at, p.at+1)
		case len(p.children) > 1:
			bound := max(p.at-1, 0)
			p.keys = slices.Delete(p.keys, bound, bound+1)
			p.children = slices.Delete(p.children, p.at, p.at+1)
		default:
			tx.DeleteRow(s.key(p.number))
			continue
		}

		tx.PutRow(s.key(p.number), p.page)
		if p.number == rootPage {
			return s.collapseRoot(tx, p.page)
		}
		break
	}

	return nil
}

// collapseRoot reduces the height of the tree: while the root has a single child, that child becomes the root.
func (s Set) collapseRoot(tx *fsm.Tx, root *page) error {
	for len(root.children) == 1 {
		child, err := s.load(tx, root.children[0])
		if err != nil {
			return err
		}
		tx.DeleteRow(s.key(root.children[0]))
		root.keys = child.keys
		root.children = child.children
	}
	return nil
}

// First returns the least key, or false if the set is empty.
func (s Set) First(r message.Reader) (k Key, ok bool, err error) {
	p, err := s.load(r, rootPage)
	for p != nil && !p.leaf() {
		p, err = s.load(r, p.children[0])
	}

	if p == nil {
		return Key{}, false, err
	}
	return p.keys[0], true, nil
}

// From returns up to limit keys that are not less than from, in order.
func (s Set) From(r message.Reader, from Key, limit int) ([]Key, error) {
	return s.collect(r, rootPage, from, limit, nil)
}

func (s Set) collect(r message.Reader, number uint64, from Key, limit int, keys []Key) ([]Key, error) {
	p, err := s.load(r, number)
	if p == nil {
		return nil, err
	}

	at, _ := p.find(from)
	if p.leaf() {
		rest := p.keys[at:]
		return append(keys, rest[:min(len(rest), limit-len(keys))]...), nil
	}

	for ; at < len(p.children) && len(keys) < limit && err == nil; at++ {
		keys, err = s.collect(r, p.children[at], from, limit, keys)
	}
	return keys, err
}

// Before returns up to limit keys that are less than end, in descending order.
func (s Set) Before(r message.Reader, end Key, limit int) ([]Key, error) {
	return s.collectBefore(r, rootPage, end, limit, nil)
}

func (s Set) collectBefore(r message.Reader, number uint64, end Key, limit int, keys []Key) ([]Key, error) {
	p, err := s.load(r, number)
	if p == nil {
		return nil, err
	}

	at, _ := p.find(end)
	if p.leaf() {
		for ; at > 0 && len(keys) < limit; at-- {
			keys = append(keys, p.keys[at-1])
		}
		return keys, nil
	}

	for ; at >= 0 && len(keys) < limit && err == nil; at-- {
		keys, err = s.collectBefore(r, p.children[at], end, limit, keys)
	}
	return keys, err
}

// Load validates and stores a page that was copied from another shard; see fsm.Type.Load.
func Load(tx *fsm.Tx, key, value []byte) error { return message.LoadRow(tx, key, value, decodePage) }
