package corpus

import (
	"iter"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/rpc/types/suggest/tree"
)

// View is a snapshot of a corpus. It is safe for concurrent use.
type View struct {
	layers     []layer
	bans       uint64
	needsMerge *atomic.Bool
}

// Find returns the phrase with the given normal form.
func (v *View) Find(form string) (_ Phrase, found bool) {
	for i := range v.layers {
		l := &v.layers[i]
		if id, found := l.find(form); found && !l.isHidden(id) {
			return l.phrase(id), true
		}
	}
	return Phrase{}, false
}

// Match is a phrase that a query has found.
type Match struct {
	Phrase
	Edits int
	// Penalty is the score penalty for edits and for matching a later word.
	Penalty int32
}

// Search holds the state of one request. It is not safe for concurrent use.
type Search struct {
	view  *View
	trees tree.Search
	// wasted estimates how many tree node visits were spent on hidden or banned phrases.
	wasted int
}

// maxVisits is the work budget of a request, in tree nodes.
const maxVisits = 20_000

// Search starts a search.
func (v *View) Search() *Search {
	return &Search{view: v, trees: tree.Search{EditPenalty: EditPenalty << scoreShift, Budget: maxVisits}}
}

// IsPartial reports whether the search has exhausted its work budget.
func (s *Search) IsPartial() bool { return s.trees.Budget < 0 }

// Reject records that a match was banned, and charges the cost of the ban check to the work budget.
func (s *Search) Reject(m Match) {
	const bytesPerVisit = 8
	s.trees.Budget -= len(m.Normalized) / bytesPerVisit
	s.recordWaste(1 + len(m.Normalized)/bytesPerVisit)
}

// recordWaste records visits to hidden or banned phrases. It requests a merge long before such phrases can use up the budget.
func (s *Search) recordWaste(visits int) {
	if s.wasted += visits; s.wasted > maxVisits/8 {
		s.view.needsMerge.Store(true)
	}
}

// Matches yields the phrases that match any of the text patterns (words) or phonetic patterns (sounds), best first. A phrase may be
// yielded again with a higher penalty. A phonetic match counts as one edit.
func (s *Search) Matches(words, sounds []*tree.Pattern) iter.Seq[Match] {
	return func(yield func(Match) bool) {
		s.trees.Reset()
		for i, l := range s.view.layers {
			if l.bannedBy != 0 && l.bannedBy == s.view.bans {
				continue
			}

			for _, p := range sounds {
				s.trees.Add(l.sounds, i, p, 1)
			}

			for _, p := range words {
				s.trees.Add(l.words, i, p, 0)
			}
		}

		for m, ok := s.trees.Next(); ok; m, ok = s.trees.Next() {
			l := &s.view.layers[m.Tag]
			if l.isHidden(int(m.ID)) {
				s.recordWaste(1)
				continue
			}

			p := l.phrase(int(m.ID))
			if !yield(Match{p, m.Edits, p.Score - int32(m.Rank>>scoreShift)}) {
				return
			}
		}
	}
}
