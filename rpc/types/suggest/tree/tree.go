// Package tree implements fuzzy top-k prefix search. Its radix trees are immutable and are stored in a single array without
// pointers, so the garbage collector does not scan them.
package tree

import (
	"cmp"
	"slices"
	"strings"
	"unicode/utf8"
	"unsafe"

	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

// Key is a non-empty substring of a tree's texts.
type Key struct {
	// Rank is higher for better keys.
	Rank int64
	// ID is chosen by the caller. At and Size locate the key, in bytes.
	ID, At uint32
	Size   uint16
}

// node represents the keys that share a prefix. Its children are adjacent in the array, best first.
type node struct {
	// rank is the highest rank in the subtree.
	rank int64
	// offset and size locate the shared prefix in Tree.texts.
	offset uint32
	// first is the index of the first child or, in a leaf, the key's ID.
	first uint32
	// head is the first character after the parent's prefix, or endOfKey for keys that end there.
	head   rune
	size   uint16
	script normal.Script
	kind   kind
}

const endOfKey = -1

type kind uint8

const (
	leaf kind = 1 << iota
	lastChild
	// equalKeys marks a node whose keys are all identical. Its children are leaves.
	equalKeys
)

// Tree is an immutable radix tree of ranked keys. It is safe for concurrent use.
type Tree struct {
	texts string
	// nodes begins with the root, unless the tree is empty.
	nodes []node
}

// Bytes returns the tree's memory usage, excluding the texts.
func (t *Tree) Bytes() int { return cap(t.nodes) * int(unsafe.Sizeof(node{})) }

func (t *Tree) textOf(k Key) string { return t.texts[k.At : k.At+uint32(k.Size)] }

// Build builds a tree from keys, which it sorts in place. texts must be valid UTF-8.
func Build(texts string, keys []Key) *Tree {
	t := &Tree{texts: texts}
	if len(keys) == 0 {
		return t
	}

	slices.SortFunc(keys, func(a, b Key) int { return strings.Compare(t.textOf(a), t.textOf(b)) })
	t.nodes = make([]node, 1, 2*len(keys)+1)
	t.nodes[0].first = t.addChildren(keys, 0)
	t.nodes[0].rank = t.nodes[1].rank
	t.nodes = slices.Clone(t.nodes)
	return t
}

// headOf returns the character of k at byte offset depth.
func (t *Tree) headOf(k Key, depth uint16) rune {
	if k.Size == depth {
		return endOfKey
	}
	r, _ := utf8.DecodeRuneInString(t.textOf(k)[depth:])
	return r
}

// groupSize returns how many sorted keys belong to the first child. If the keys all end at depth, they are equal and each becomes its
// own leaf.
func (t *Tree) groupSize(keys []Key, depth uint16) int {
	if keys[len(keys)-1].Size == depth {
		return 1
	}
	size, _ := slices.BinarySearchFunc(keys, t.headOf(keys[0], depth)+1, func(k Key, head rune) int { return cmp.Compare(t.headOf(k, depth), head) })
	return size
}

// addChildren adds the nodes for sorted keys that share their first depth bytes, and returns the index of the first node.
func (t *Tree) addChildren(keys []Key, depth uint16) uint32 {
	first := len(t.nodes)
	for rest := keys; len(rest) > 0; {
		size := t.groupSize(rest, depth)
		t.nodes = append(t.nodes, node{first: uint32(size)})
		rest = rest[size:]
	}

	end := len(t.nodes)
	for i := first; i < end; i++ {
		group := keys[:t.nodes[i].first]
		child := t.nodeFor(group, depth)
		t.nodes[i], keys = child, keys[len(group):]
	}

	slices.SortFunc(t.nodes[first:end], func(a, b node) int { return cmp.Compare(b.rank, a.rank) })
	t.nodes[end-1].kind |= lastChild
	return uint32(first)
}

// nodeFor builds the subtree for sorted keys that share their first depth bytes, and returns its root.
func (t *Tree) nodeFor(keys []Key, depth uint16) node {
	k := keys[0]
	n := node{rank: k.Rank, offset: k.At, first: k.ID, head: t.headOf(k, depth), size: k.Size, kind: leaf}
	if depth == 0 {
		n.script = normal.ScriptOf(n.head)
	}
	if len(keys) == 1 {
		return n
	}

	low := t.textOf(k)
	high := t.textOf(keys[len(keys)-1])
	for n.size = depth; n.size < k.Size && low[n.size] == high[n.size]; {
		n.size++
	}

	for n.size < k.Size && !utf8.RuneStart(low[n.size]) {
		n.size--
	}

	n.first = t.addChildren(keys, n.size)
	n.kind = 0
	if n.rank = t.nodes[n.first].rank; low == high {
		n.kind = equalKeys
	}
	return n
}
