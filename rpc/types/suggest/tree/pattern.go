package tree

import (
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

// Pattern is a non-empty query in normal form. It matches keys that start with it, allowing for some edits: an insertion, a
// deletion, a substitution or a transposition. Words with digits and scripts without spaces allow no edits.
type Pattern struct {
	// Edits is the number of edits allowed, up to MaxEdits. If AnyStart is set, an edit may also change the first character.
	Edits    int
	AnyStart bool

	text     string
	head     rune
	maxEdits int
	// In these masks, bit i stands for the pattern's character i. ascii and others give the positions at which each rune occurs,
	// editable marks the positions that allow edits, and end is the bit after the last character.
	ascii         [utf8.RuneSelf]uint64
	others        map[rune]uint64
	editable, end uint64
}

// NewPattern returns a pattern that allows no edit yet.
func NewPattern(form string) *Pattern {
	const longest, lettersForOne, lettersForTwo = 63, 4, 8
	p := &Pattern{text: form}
	p.head, _ = utf8.DecodeRuneInString(form)
	if utf8.RuneCountInString(form) > longest {
		return p
	}

	letters := 0
	p.end = 1
	for word := range strings.SplitAfterSeq(form, " ") {
		hasDigit := strings.ContainsFunc(word, unicode.IsDigit)
		if hasDigit {
			p.editable &^= p.end >> 1 // the space before a word with digits allows no edit either
		}

		for _, r := range word {
			p.add(r)
			isEditable := !hasDigit && normal.ScriptOf(r) != normal.Unspaced
			if isEditable {
				p.editable |= p.end
			}

			if p.end <<= 1; isEditable && unicode.IsLetter(r) {
				letters++
			}
		}
	}

	switch {
	case letters >= lettersForTwo:
		p.maxEdits = 2
	case letters >= lettersForOne:
		p.maxEdits = 1
	}
	return p
}

func (p *Pattern) add(r rune) {
	if r < utf8.RuneSelf {
		p.ascii[r] |= p.end
		return
	}

	if p.others == nil {
		p.others = make(map[rune]uint64)
	}

	p.others[r] |= p.end
}

// MaxEdits returns the number of edits that the pattern's length permits.
func (p *Pattern) MaxEdits() int { return p.maxEdits }

// automaton follows all alignments of a pattern with a key at once, as in Wu and Manber, "Fast text searching allowing errors" (1992).
type automaton struct {
	// Bit i of reached[k] means that the key so far matches the first i characters of the pattern with k edits. swapped tracks
	// transpositions: bit i of swapped[k] means that the key's last character was the pattern's character i+1 where character i was
	// expected, so the match continues with k edits if character i comes next. swapped[0] is unused.
	reached, swapped [3]uint64
	// levels is the number of leading elements of reached that are in use: only matches with fewer than levels edits are still sought.
	levels int
}

func (p *Pattern) start() automaton {
	a := automaton{levels: p.Edits + 1}
	a.reached[0] = 1
	for k := 1; k < a.levels; k++ {
		a.reached[k] = (a.reached[k-1] & p.editable) << 1
	}
	return a
}

// step reads a character of a key, and reports whether a match is still possible.
func (p *Pattern) step(from, to *automaton, r rune) (isAlive bool) {
	var equal uint64
	editable := p.editable

	if r < utf8.RuneSelf {
		equal = p.ascii[r]
	} else {
		equal = p.others[r]
	}

	if isDigit := r >= '0' && r <= '9'; isDigit {
		editable = 0
	}

	old := *from
	to.reached[0], to.levels = (old.reached[0]&equal)<<1, old.levels
	alive := to.reached[0]
	for k := 1; k < old.levels; k++ {
		mayEdit := old.reached[k-1] & editable
		replacedOrMissing := mayEdit<<1 | mayEdit
		surplus := (to.reached[k-1] & p.editable) << 1
		to.reached[k] = (old.reached[k]&equal)<<1 | replacedOrMissing | surplus | (old.swapped[k]&equal)<<2
		to.swapped[k] = mayEdit & ((equal & editable) >> 1)
		alive |= to.reached[k] | to.swapped[k]
	}

	return alive != 0
}

// accept reports whether the key read so far matches with fewer edits than before. If so, it sets a.levels to that edit count.
func (p *Pattern) accept(a *automaton) bool {
	for k := range a.levels {
		if a.reached[k]&p.end != 0 {
			a.levels = k
			return true
		}
	}
	return false
}

// read feeds part of a key to the automaton, and reports whether further characters could still improve the match.
func (p *Pattern) read(a *automaton, text string) (isAlive bool) {
	for _, r := range text {
		if !p.step(a, a, r) || (p.accept(a) && a.levels == 0) {
			return false
		}
	}
	return true
}

func (p *Pattern) mayStart(r rune, script normal.Script) bool {
	return r == p.head || (p.AnyStart && script != normal.Unspaced && script == normal.ScriptOf(p.head))
}

// Match reports whether the pattern matches a prefix of key, and returns the minimum number of edits.
func (p *Pattern) Match(key string) (edits int, matches bool) {
	if strings.HasPrefix(key, p.text) {
		return 0, true
	}

	r, _ := utf8.DecodeRuneInString(key)
	if p.Edits == 0 || (r != p.head && !p.mayStart(r, normal.ScriptOf(r))) {
		return 0, false
	}

	a := p.start()
	p.read(&a, key)
	return a.levels, a.levels <= p.Edits
}
