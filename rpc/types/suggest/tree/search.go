package tree

import (
	"container/heap"
	"strings"
	"unicode/utf8"
)

// Match is a key that a search has found.
type Match struct {
	// Rank is the key's rank minus the cost of the edits.
	Rank int64
	ID   uint32
	// Tag is the tag that was passed to Add with the key's tree.
	Tag, Edits int
}

// Search finds the matches in several trees, best first. It first walks to all nodes at which a pattern has been fully matched, and then
// follows only the best paths below them. It is not safe for concurrent use.
type Search struct {
	// EditPenalty is subtracted from a key's rank for each edit.
	EditPenalty int64
	// Budget is the number of nodes that the search may still visit. If it is negative, matches may have been missed.
	Budget int

	frontier branches
}

// branch is a subtree whose keys all match the pattern.
type branch struct {
	Match
	tree *Tree
	// withSiblings means that the later children of the same parent match too.
	withSiblings bool
}

// branches implements heap.Interface. The ID of a branch is the index of its node.
type branches []branch

func (b branches) Len() int           { return len(b) }
func (b branches) Less(i, j int) bool { return b[i].Rank > b[j].Rank }
func (b branches) Swap(i, j int)      { b[i], b[j] = b[j], b[i] }

// Push and Pop are never called, because passing values as interfaces would allocate.
func (*branches) Push(any) {}
func (*branches) Pop() any { return nil }

func (s *Search) push(b branch) {
	b.Rank = b.tree.nodes[b.ID].rank - int64(b.Edits)*s.EditPenalty
	s.frontier = append(s.frontier, b)
	heap.Fix(&s.frontier, len(s.frontier)-1)
}

// Reset removes all trees from the search. It does not restore the budget.
func (s *Search) Reset() { s.frontier = s.frontier[:0] }

// Add adds the matches of p in t. Each match counts as having at least minEdits edits.
func (s *Search) Add(t *Tree, tag int, p *Pattern, minEdits int) {
	if len(t.nodes) == 0 {
		return
	}

	w := walk{s, p, branch{Match: Match{Tag: tag, Edits: minEdits}, tree: t}}
	w.addExact() // exact matches first, so that they are found even if the budget runs out
	if p.Edits > 0 {
		start := p.start()
		w.visitChildren(&t.nodes[0], &start)
	}
}

// walk looks for a pattern in one tree.
type walk struct {
	*Search
	pattern *Pattern
	found   branch
}

func (w *walk) add(index uint32, edits int) {
	b := w.found
	b.ID = index
	b.Edits = max(b.Edits, edits)
	w.push(b)
}

// addExact descends along the pattern, and adds the subtree whose keys start with it exactly, if there is one.
func (w *walk) addExact() {
	t := w.found.tree
	text := w.pattern.text
	for n := &t.nodes[0]; n.kind&(leaf|equalKeys) == 0; {
		r, _ := utf8.DecodeRuneInString(text[n.size:])
		i := n.first
		for t.nodes[i].head != r && t.nodes[i].kind&lastChild == 0 {
			i++
		}

		n = &t.nodes[i]
		prefix := t.texts[n.offset : n.offset+uint32(n.size)]
		if strings.HasPrefix(prefix, text) {
			w.add(i, 0)
			return
		}

		if n.head != r || !strings.HasPrefix(text, prefix) {
			return
		}
	}
}

// visitChildren runs the automaton over each child of parent, and adds the subtrees that match with edits.
func (w *walk) visitChildren(parent *node, before *automaton) {
	t := w.found.tree
	p := w.pattern
	var a automaton // declared outside the loop to avoid allocations
	for i, isLast := parent.first, false; !isLast && w.Budget >= 0; i++ {
		n := &t.nodes[i]
		isLast = n.kind&lastChild != 0
		if n.head == endOfKey || (parent.size == 0 && !p.mayStart(n.head, n.script)) || !p.step(before, &a, n.head) {
			continue
		}

		w.Budget--
		p.accept(&a)
		rest := t.texts[n.offset+uint32(parent.size)+uint32(utf8.RuneLen(n.head)) : n.offset+uint32(n.size)]
		isAlive := a.levels > 0 && p.read(&a, rest)

		if a.levels < before.levels && a.levels > 0 {
			w.add(i, a.levels)
		}
		if isAlive && a.levels > 1 && n.kind&(leaf|equalKeys) == 0 { // addExact has found the matches without edits
			w.visitChildren(n, &a)
		}
	}
}

// Next returns the best remaining match. A key may be returned again with more edits.
func (s *Search) Next() (_ Match, ok bool) {
	if len(s.frontier) == 0 || s.Budget < -graceVisits {
		return Match{}, false
	}

	b := s.frontier[0]
	last := len(s.frontier) - 1
	if s.frontier[0], s.frontier = s.frontier[last], s.frontier[:last]; last > 0 {
		heap.Fix(&s.frontier, 0)
	}

	for {
		s.Budget--
		n := &b.tree.nodes[b.ID]
		if b.withSiblings && n.kind&lastChild == 0 {
			sibling := b
			sibling.ID++
			s.push(sibling)
		}

		if b.ID, b.withSiblings = n.first, true; n.kind&leaf != 0 {
			return b.Match, true
		}
	}
}

// graceVisits is the number of extra nodes that a search may visit after exhausting its budget, to return what it has already found.
const graceVisits = 1000
