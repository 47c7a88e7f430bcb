package corpus

import (
	"iter"
	"slices"
	"sort"
	"strings"
	"unsafe"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/tree"
)

// ScorePerDoubling is the score that a phrase gains when its search count doubles. Scores are logarithmic.
const ScorePerDoubling = 256

// Score penalties. Each edit (typo) is equivalent to dividing the phrase's search count by 64. A match that starts after the first word
// is equivalent to dividing it by 8.
const EditPenalty, LaterWordCost = 6 * ScorePerDoubling, 3 * ScorePerDoubling

// Phrase is a published phrase, which may be suggested to any user.
type Phrase struct {
	// Text is empty in a change that deletes the phrase.
	Normalized, Text, Category string
	// Aliases is the concatenation of the aliases' normal forms, each followed by a NUL byte.
	Aliases string
	Score   int32
}

// forms yields the normal forms of the phrase and its aliases, each with its byte offset in Normalized + Aliases.
func (p *Phrase) forms() iter.Seq2[int, string] {
	return func(yield func(int, string) bool) {
		at := len(p.Normalized)
		for more, rest := yield(0, p.Normalized), p.Aliases; more && rest != ""; {
			var alias string
			alias, rest, _ = strings.Cut(rest, "\x00")
			more = yield(at, alias)
			at = at + len(alias) + 1
		}
	}
}

// Key is a string under which a phrase is indexed.
type Key struct {
	Text string
	// Penalty is the score penalty for a match on this key.
	Penalty int32
}

// Keys returns one key for each position at which a query may start to match the phrase. The keys are used to match a phrase directly,
// without a tree.
func (p *Phrase) Keys() (keys []Key) {
	for _, form := range p.forms() {
		for start := range normal.MatchOffsets(form) {
			keys = append(keys, Key{form[start:], int32(min(start, 1) * LaterWordCost)})
		}
	}
	return keys
}

// PhoneticKeys returns the English phonetic keys of the phrase and its aliases.
func (p *Phrase) PhoneticKeys() (keys []string) {
	for _, form := range p.forms() {
		if sound := normal.AppendPhoneticKey(nil, form); len(sound) > 0 {
			keys = append(keys, string(sound))
		}
	}
	return keys
}

// MemoryBytes returns about how much memory a phrase needs in a corpus, in bytes.
func (p *Phrase) MemoryBytes() int {
	const keyCost = 38 // a leaf and its share of the inner nodes
	forms := 1 + strings.Count(p.Aliases, "\x00")
	return int(unsafe.Sizeof(record{})) + len(p.Text) + len(p.Category) + 2*(len(p.Normalized)+len(p.Aliases)) + keyCost*(len(p.Keys())+forms)
}

// scoreShift reserves the low bits of a rank for tie-breaking.
const scoreShift = 40

// Rank returns the sort order of a phrase with the given score. Ties go to the shorter phrase and are then broken by hash, so all
// nodes use the same order regardless of how their segments were merged.
func Rank(score int32, form string) int64 {
	return int64(score)<<scoreShift | int64(255-min(len(form), 255))<<32 | int64(uint32(xxh3.HashString(form)))
}

// record locates the strings of a phrase, which are stored in the order of these fields.
type record struct {
	offset                          uint32
	score                           int32
	normal, aliases, text, category uint16 // sizes; text is 0 if it equals the normal form
}

// segment is an immutable set of phrases, sorted by normal form.
type segment struct {
	texts         string
	records       []record
	words, sounds *tree.Tree
}

// newSegment builds a segment from phrases with distinct normal forms. It sorts the slice and copies the strings.
func newSegment(phrases []Phrase, hasSounds bool) *segment {
	slices.SortFunc(phrases, func(a, b Phrase) int { return strings.Compare(a.Normalized, b.Normalized) })
	s := &segment{records: make([]record, len(phrases))}
	var texts []byte

	words := make([]tree.Key, 0, len(phrases))
	var sounds []tree.Key
	for i, p := range phrases {
		if p.Text == p.Normalized {
			p.Text = ""
		}

		at, rank := len(texts), Rank(p.Score, p.Normalized)
		s.records[i] = record{uint32(at), p.Score, uint16(len(p.Normalized)), uint16(len(p.Aliases)), uint16(len(p.Text)), uint16(len(p.Category))}

		for _, text := range [...]string{p.Normalized, p.Aliases, p.Text, p.Category} {
			texts = append(texts, text...)
		}

		for offset, form := range p.forms() {
			for start := range normal.MatchOffsets(form) {
				cost := int64(min(start, 1)*LaterWordCost) << scoreShift
				words = append(words, tree.Key{Rank: rank - cost, ID: uint32(i), At: uint32(at + offset + start), Size: uint16(len(form) - start)})
			}

			if !hasSounds {
				continue
			}

			before := len(texts)
			if texts = normal.AppendPhoneticKey(texts, form); len(texts) > before {
				sounds = append(sounds, tree.Key{Rank: rank, ID: uint32(i), At: uint32(before), Size: uint16(len(texts) - before)})
			}
		}
	}

	s.texts = string(texts)
	s.words, s.sounds = tree.Build(s.texts, words), tree.Build(s.texts, sounds)
	return s
}

func (s *segment) bytes() int {
	return len(s.texts) + len(s.records)*int(unsafe.Sizeof(record{})) + s.words.Bytes() + s.sounds.Bytes()
}

func (s *segment) phrase(id int) Phrase {
	r := s.records[id]
	rest := s.texts[r.offset:]
	take := func(size uint16) (text string) {
		text = rest[:size]
		rest = rest[size:]
		return text
	}

	p := Phrase{Normalized: take(r.normal), Aliases: take(r.aliases), Text: take(r.text), Category: take(r.category), Score: r.score}
	if r.text == 0 {
		p.Text = p.Normalized
	}
	return p
}

func (s *segment) find(form string) (id int, found bool) {
	return sort.Find(len(s.records), func(i int) int {
		r := s.records[i]
		return strings.Compare(form, s.texts[r.offset:r.offset+uint32(r.normal)])
	})
}
