package rank

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode"

	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
)

// referenceEdits returns the minimum edit distance between query and any prefix of key, using the textbook dynamic program with
// transpositions. It stops early once the distance exceeds maxEdits, which must be at most 2.
func referenceEdits(query, key []rune, isEditable []bool, maxEdits int) int {
	const tooManyEdits = 3

	// The matrix has one column per character of the key. Only the last three columns are kept.
	var columns [3][32]int
	before := columns[0][:len(query)+1]
	previous := columns[1][:len(query)+1]

	column := columns[2][:len(query)+1]
	for i := range query {
		if column[i+1] = tooManyEdits; isEditable[i] {
			column[i+1] = column[i] + 1
		}
	}

	best := column[len(query)]
	for j, r := range key {
		before, previous, column = previous, column, before
		mayEdit := func(i int) bool { return i < len(query) && isEditable[i] && !unicode.IsDigit(r) }
		for i := range column {
			column[i] = tooManyEdits
			if mayEdit(i) {
				column[i] = previous[i] + 1
			}
			if i == 0 {
				continue
			}

			if query[i-1] == r {
				column[i] = min(column[i], previous[i-1])
			} else if mayEdit(i - 1) {
				column[i] = min(column[i], previous[i-1]+1)
			}

			if isEditable[i-1] {
				column[i] = min(column[i], column[i-1]+1)
			}
			if i > 1 && j > 0 && query[i-2] == r && query[i-1] == key[j-1] && isEditable[i-2] && isEditable[i-1] {
				column[i] = min(column[i], before[i-2]+1)
			}
		}

		if best = min(best, column[len(query)]); slices.Min(column) > maxEdits {
			break // further characters of the key cannot lower the distance
		}
	}

	return best
}

// referencePhrase holds a phrase's search keys as runes, and the score penalty for matching each key.
type referencePhrase struct {
	corpus.Phrase
	keys  [][]rune
	costs []int32
	// starts is a bitmask of the keys' first characters, which lets a scan skip most phrases without reading their keys.
	starts uint64
}

func startBit(r rune) uint64 { return 1 << (r % 64) }

func newReferencePhrase(p corpus.Phrase) referencePhrase {
	plain := referencePhrase{Phrase: p}
	for _, form := range strings.FieldsFunc(p.Normalized+"\x00"+p.Aliases, func(r rune) bool { return r == 0 }) {
		words := strings.Fields(form)
		for i := range min(len(words), 4) {
			plain.keys, plain.costs = append(plain.keys, []rune(strings.Join(words[i:], " "))), append(plain.costs, int32(min(i, 1)*corpus.LaterWordCost))
			plain.starts |= startBit([]rune(words[i])[0])
		}
	}
	return plain
}

type hit struct {
	text  string
	edits int
	rank  int64
}

// scan matches text against every phrase and returns the hits, best first. Unless anyStart is set, the first character must match.
func scan(all []referencePhrase, text string, maxEdits int, anyStart bool) (hits []hit) {
	query, isEditable := []rune(text), editable(text)
	for n := range all {
		p := &all[n]
		if p.starts&startBit(query[0]) == 0 && !anyStart {
			continue
		}

		var best hit
		for i, key := range p.keys {
			if key[0] != query[0] && !anyStart {
				continue
			}

			edits := referenceEdits(query, key, isEditable, maxEdits)
			if edits > maxEdits {
				continue
			}

			if rank := corpus.Rank(p.Score-p.costs[i]-int32(edits)*corpus.EditPenalty, p.Normalized); best.text == "" || rank > best.rank {
				best = hit{p.Text, edits, rank}
			}
		}

		if best.text != "" {
			hits = append(hits, best)
		}
	}

	slices.SortFunc(hits, func(a, b hit) int { return cmp.Compare(b.rank, a.rank) })
	return hits
}

// editable reports for each rune of text whether a typo may change it. Words with digits and the spaces next to them must match
// exactly.
func editable(text string) (list []bool) {
	for word := range strings.SplitAfterSeq(text, " ") {
		hasDigit := strings.ContainsFunc(word, unicode.IsDigit)
		if hasDigit && len(list) > 0 {
			list[len(list)-1] = false
		}
		list = append(list, slices.Repeat([]bool{!hasDigit}, len([]rune(word)))...)
	}
	return list
}

// referenceSuggest is a brute-force implementation of the matching rules in docs/types/autocomplete.md.
func referenceSuggest(all []referencePhrase, text string) (texts []string) {
	letters := 0
	for i, is := range editable(text) {
		if is && []rune(text)[i] != ' ' {
			letters++
		}
	}

	maxEdits := min(letters/4, 2)
	hits := scan(all, text, min(maxEdits, 1), false)
	if len(hits) < 3 && maxEdits == 2 {
		hits = scan(all, text, 2, false)
	}

	for edits := 1; len(hits) == 0 && edits <= maxEdits; edits++ {
		hits = scan(all, text, edits, true)
	}

	best := slices.Clone(hits[:min(len(hits), 10)])
	for _, h := range hits[len(best):] {
		corrected := slices.DeleteFunc(slices.Clone(best), func(h hit) bool { return h.edits == 0 })
		if h.edits == 0 && len(corrected) > 7 {
			best = append(slices.DeleteFunc(best, func(other hit) bool { return other == corrected[len(corrected)-1] }), h)
		}
	}

	for _, h := range best {
		texts = append(texts, fmt.Sprint(h.text, "/", h.edits))
	}
	return texts
}

// fixture applies the same random changes to a corpus and to a reference list of phrases.
type fixture struct {
	rng         *rand.Rand
	corpus      *corpus.Corpus
	merge       *corpus.Merge
	reference   []referencePhrase
	indexByForm map[string]int
}

// A small alphabet produces many near matches. The letter þ covers multi-byte runes.
var letters = []rune("aaeeiostnrlkmþ")

func (fx *fixture) text() string {
	words := make([]string, 1+fx.rng.IntN(5)*fx.rng.IntN(3)/2)
	for i := range words {
		for range 2 + fx.rng.IntN(7) {
			words[i] += string(letters[fx.rng.IntN(len(letters))])
		}
		if fx.rng.IntN(20) == 0 {
			words[i] += fmt.Sprint(fx.rng.IntN(20))
		}
	}
	return strings.Join(words, " ")
}

// change adds or replaces count phrases, deleting random ones to keep at most size. It also starts or finishes corpus merges, so
// that queries run during a merge.
func (fx *fixture) change(count, size int) {
	var changes []corpus.Phrase
	for range count {
		p := corpus.Phrase{Normalized: fx.text(), Score: fx.rng.Int32N(4) * fx.rng.Int32N(4*corpus.ScorePerDoubling)}
		if len(fx.reference) > 0 && fx.rng.IntN(3) == 0 {
			p.Normalized = fx.reference[fx.rng.IntN(len(fx.reference))].Normalized
		}
		if fx.rng.IntN(10) == 0 {
			p.Aliases = fx.text() + "\x00"
		}

		p.Text = strings.ToUpper(p.Normalized)
		if _, exists := fx.indexByForm[p.Normalized]; !exists {
			fx.indexByForm[p.Normalized], fx.reference = len(fx.reference), append(fx.reference, referencePhrase{})
		}

		fx.reference[fx.indexByForm[p.Normalized]], changes = newReferencePhrase(p), append(changes, p)
		if len(fx.reference) > size {
			i := fx.rng.IntN(len(fx.reference))
			last := len(fx.reference) - 1
			gone := fx.reference[i].Normalized
			fx.indexByForm[fx.reference[last].Normalized], fx.reference[i] = i, fx.reference[last]
			fx.reference, changes = fx.reference[:last], append(changes, corpus.Phrase{Normalized: gone})
			delete(fx.indexByForm, gone)
		}
	}

	fx.corpus.Apply(changes)
	if fx.merge == nil {
		fx.merge = fx.corpus.BeginMerge()
	} else if fx.rng.IntN(3) == 0 {
		fx.merge.Run()
		fx.corpus.EndMerge(fx.merge)
		fx.merge = nil
	}
}

// query returns the beginning of a key, with some typos.
func (fx *fixture) query() string {
	p := fx.reference[fx.rng.IntN(len(fx.reference))]
	key := p.keys[fx.rng.IntN(len(p.keys))]

	query := slices.Clone(key[:1+fx.rng.IntN(min(len(key), 16))])
	for range fx.rng.IntN(3) {
		i := fx.rng.IntN(len(query))
		r := letters[fx.rng.IntN(len(letters))]

		switch kind := fx.rng.IntN(4); {
		case kind == 0:
			query[i] = r
		case kind == 1 || i == 0:
			query = slices.Insert(query, i, r)
		case kind == 2:
			query = slices.Delete(query, i, i+1)
		default:
			query[i-1], query[i] = query[i], query[i-1]
		}
	}

	return strings.Join(strings.Fields(string(query)), " ")
}

func compareWithReference(t *testing.T, size, queries int) {
	fx := &fixture{rng: rand.New(rand.NewPCG(1, 0)), corpus: corpus.New(nil, true), indexByForm: make(map[string]int)}
	fx.change(2*size, size)

	req := Query{Trends: new(TrendTracker).Trends(corpus.Bans{}, time.Now()), Now: time.Now(), Rules: Compile(nil, time.Now()), Limit: 10}
	compared := 0
	for i := range queries {
		if i%50 == 0 {
			fx.change(1+fx.rng.IntN(size/20), size)
		}

		req.View, req.Forms = fx.corpus.View(), []string{fx.query()}
		resp, isPartial := Suggest(&req)
		if isPartial {
			continue
		}

		var got []string
		for _, s := range resp {
			got = append(got, fmt.Sprint(s.Text, "/", s.Edits))
		}

		if want := referenceSuggest(fx.reference, req.Forms[0]); !slices.Equal(got, want) {
			t.Fatalf("query %d, %q:\ngot  %q\nwant %q", i, req.Forms[0], got, want)
		}
		compared++
	}

	if compared < queries*99/100 {
		t.Errorf("only %d of %d results were not partial", compared, queries)
	}

	t.Logf("%d of %d results on %d phrases were not partial, and equal the reference scan", compared, queries, size)
}

// SCAN_QUERIES, which "make suggest-scan" sets, overrides the number of queries and makes the test use more phrases.
func TestResultsEqualAPlainScanWhilePhrasesChange(t *testing.T) {
	size := 6000
	queries := 1000
	if text := os.Getenv("SCAN_QUERIES"); text != "" {
		var err error
		if queries, err = strconv.Atoi(text); err != nil {
			t.Fatalf("SCAN_QUERIES: %v", err)
		}
		size = 20_000
	}

	compareWithReference(t, size, queries)
}
