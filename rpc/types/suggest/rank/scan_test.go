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

// plainEdits returns the fewest edits that turn a query into a beginning of a key, by the table of the textbook. It gives up above most, which is at most 2.
func plainEdits(query, key []rune, isEditable []bool, most int) int {
	const many = 3

	// Each column is for one more character of the key.
	var columns [3][32]int
	before := columns[0][:len(query)+1]
	previous := columns[1][:len(query)+1]

	column := columns[2][:len(query)+1]
	for i := range query {
		if column[i+1] = many; isEditable[i] {
			column[i+1] = column[i] + 1
		}
	}

	best := column[len(query)]
	for j, r := range key {
		before, previous, column = previous, column, before
		mayEdit := func(i int) bool { return i < len(query) && isEditable[i] && !unicode.IsDigit(r) }
		for i := range column {
			column[i] = many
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

		if best = min(best, column[len(query)]); slices.Min(column) > most {
			break // a longer key has no fewer edits
		}
	}

	return best
}

// plainPhrase has the keys of a phrase as runes, with what a match of each loses.
type plainPhrase struct {
	corpus.Phrase
	keys  [][]rune
	costs []int32
	// starts has the first character of each key, so that most phrases can be passed over without reading their keys.
	starts uint64
}

func startBit(r rune) uint64 { return 1 << (r % 64) }

func newPlain(p corpus.Phrase) plainPhrase {
	plain := plainPhrase{Phrase: p}
	for _, form := range strings.FieldsFunc(p.Normal+"\x00"+p.Aliases, func(r rune) bool { return r == 0 }) {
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

// scan looks at each phrase.
func scan(all []plainPhrase, text string, most int, anyStart bool) (hits []hit) {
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

			edits := plainEdits(query, key, isEditable, most)
			if edits > most {
				continue
			}

			if rank := corpus.Rank(p.Score-p.costs[i]-int32(edits)*corpus.EditCost, p.Normal); best.text == "" || rank > best.rank {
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

// editable leaves out words with digits, and the spaces beside them.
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

// plainSuggest follows the rules in docs/types/autocomplete.md.
func plainSuggest(all []plainPhrase, text string) (texts []string) {
	letters := 0
	for i, is := range editable(text) {
		if is && []rune(text)[i] != ' ' {
			letters++
		}
	}

	most := min(letters/4, 2)
	hits := scan(all, text, min(most, 1), false)
	if len(hits) < 3 && most == 2 {
		hits = scan(all, text, 2, false)
	}

	for edits := 1; len(hits) == 0 && edits <= most; edits++ {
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

// world has phrases that keep changing, in a corpus and in a list.
type world struct {
	rng    *rand.Rand
	corpus *corpus.Corpus
	merge  *corpus.Merge
	plain  []plainPhrase
	places map[string]int
}

// Few letters make many near matches. One of them has two bytes.
var letters = []rune("aaeeiostnrlkmþ")

func (w *world) text() string {
	words := make([]string, 1+w.rng.IntN(5)*w.rng.IntN(3)/2)
	for i := range words {
		for range 2 + w.rng.IntN(7) {
			words[i] += string(letters[w.rng.IntN(len(letters))])
		}
		if w.rng.IntN(20) == 0 {
			words[i] += fmt.Sprint(w.rng.IntN(20))
		}
	}
	return strings.Join(words, " ")
}

// change adds, replaces and deletes some phrases, until there are about size. It begins or ends a merge now and then.
func (w *world) change(count, size int) {
	var changes []corpus.Phrase
	for range count {
		p := corpus.Phrase{Normal: w.text(), Score: w.rng.Int32N(4) * w.rng.Int32N(4*corpus.Doubling)}
		if len(w.plain) > 0 && w.rng.IntN(3) == 0 {
			p.Normal = w.plain[w.rng.IntN(len(w.plain))].Normal
		}
		if w.rng.IntN(10) == 0 {
			p.Aliases = w.text() + "\x00"
		}

		p.Text = strings.ToUpper(p.Normal)
		if _, exists := w.places[p.Normal]; !exists {
			w.places[p.Normal], w.plain = len(w.plain), append(w.plain, plainPhrase{})
		}

		w.plain[w.places[p.Normal]], changes = newPlain(p), append(changes, p)
		if len(w.plain) > size {
			i := w.rng.IntN(len(w.plain))
			last := len(w.plain) - 1
			gone := w.plain[i].Normal
			w.places[w.plain[last].Normal], w.plain[i] = i, w.plain[last]
			w.plain, changes = w.plain[:last], append(changes, corpus.Phrase{Normal: gone})
			delete(w.places, gone)
		}
	}

	w.corpus.Apply(changes)
	if w.merge == nil {
		w.merge = w.corpus.BeginMerge()
	} else if w.rng.IntN(3) == 0 {
		w.merge.Run()
		w.corpus.EndMerge(w.merge)
		w.merge = nil
	}
}

// query returns the beginning of a key, with some typos.
func (w *world) query() string {
	p := w.plain[w.rng.IntN(len(w.plain))]
	key := p.keys[w.rng.IntN(len(p.keys))]

	query := slices.Clone(key[:1+w.rng.IntN(min(len(key), 16))])
	for range w.rng.IntN(3) {
		i := w.rng.IntN(len(query))
		r := letters[w.rng.IntN(len(letters))]

		switch kind := w.rng.IntN(4); {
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

func compareWithAScan(t *testing.T, size, queries int) {
	w := &world{rng: rand.New(rand.NewPCG(1, 0)), corpus: corpus.New(nil, true), places: make(map[string]int)}
	w.change(2*size, size)

	q := Query{Trends: new(Rising).Trends(corpus.Bans{}), Rules: Compile(nil, time.Now()), Limit: 10}
	compared := 0
	for i := range queries {
		if i%50 == 0 {
			w.change(1+w.rng.IntN(size/20), size)
		}

		q.View, q.Forms = w.corpus.View(), []string{w.query()}
		resp, isPartial := Suggest(&q)
		if isPartial {
			continue
		}

		var got []string
		for _, s := range resp {
			got = append(got, fmt.Sprint(s.Text, "/", s.Edits))
		}

		if want := plainSuggest(w.plain, q.Forms[0]); !slices.Equal(got, want) {
			t.Fatalf("query %d, %q:\ngot  %q\nwant %q", i, q.Forms[0], got, want)
		}
		compared++
	}

	if compared < queries*99/100 {
		t.Errorf("only %d of %d results are complete", compared, queries)
	}

	t.Logf("%d of %d results on %d phrases are complete, and equal to the scan", compared, queries, size)
}

// make suggest-scan sets SCAN_QUERIES, and the test then uses more phrases.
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

	compareWithAScan(t, size, queries)
}
