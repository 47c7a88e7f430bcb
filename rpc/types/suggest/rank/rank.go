// Package rank chooses and orders the suggestions for a query: by popularity, by trends, by the user's own history, and by the index's
// ban, pin and boost rules.
package rank

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/tree"
)

// MaxLimit is the maximum number of suggestions. Category boosts apply among this many top results.
const MaxLimit = 50

// categoryLift is the score boost for a preferred category at a personal weight of 1.
const categoryLift = 2 * corpus.ScorePerDoubling

// User holds a user's personalization data. The zero value is an unknown user. It is safe for concurrent use.
type User struct {
	categories []string
	recent     []keyedPhrase
}

// NewUser returns a User. recent must be ordered newest first.
func NewUser(categories, recent []string) User {
	u := User{categories: categories}
	for _, text := range recent {
		u.recent = append(u.recent, phraseFor(text))
	}
	return u
}

// Query holds all inputs that determine a result.
type Query struct {
	View   *corpus.View
	Trends *Trends
	// Rules must be the result of Resolve for View.
	Rules *Rules
	User  User
	// Forms holds the non-empty normal forms of the query text and of its alternatives.
	Forms []string
	Limit int
	// Trending and Personal are the weights that the user's ranking profile gives to trends and to personalization.
	Trending, Personal float64
	Phonetic, Explain  bool
	// EndsWord means that the text ends with a space.
	EndsWord bool
	// Now is the time at which the ages of searches are measured.
	Now time.Time
}

// candidate is a suggestion with the components of its rank.
type candidate struct {
	corpus.Match
	kind string
	// trend, boost and category are added to the score.
	trend, boost, category int32
	rank                   int64
	// rule is the name of the rule that pinned the phrase, if any.
	rule string
}

// ranking holds the state of one query.
type ranking struct {
	*Query
	search        *corpus.Search
	words, sounds []*tree.Pattern
	// leading holds the pins and recent searches, which come first in the result. others holds the ranked suggestions that follow.
	leading, others []candidate
}

// Suggest returns the suggestions for a query. isPartial is true if the search exhausted its work budget.
func Suggest(query *Query) (_ []*pb.Suggestion, isPartial bool) {
	r := &ranking{Query: query, search: query.View.Search()}
	for _, form := range query.Forms {
		r.words = append(r.words, tree.NewPattern(form))
		if !query.Phonetic {
			continue
		}
		if sound := normal.AppendPhoneticKey(nil, form); len(sound) > 0 {
			r.sounds = append(r.sounds, tree.NewPattern(string(sound)))
		}
	}

	r.addPins()
	r.addRecent()

	if len(r.words) == 0 {
		r.addTrends()
	} else if !query.EndsWord || !r.addNextWords() {
		r.addMatches()
	}

	all := slices.Concat(r.leading, r.others)
	suggestions := make([]*pb.Suggestion, min(len(all), query.Limit))
	for i := range suggestions {
		c := &all[i]
		suggestions[i] = &pb.Suggestion{Text: c.Text, Kind: c.kind, Edits: uint32(c.Edits), Category: c.Category}
		if query.Explain {
			suggestions[i].Why = c.why(r.Now)
		}
	}

	return suggestions, r.search.IsPartial()
}

func indexOf(list []candidate, form string) int {
	for i := range list {
		if list[i].Normalized == form {
			return i
		}
	}
	return -1
}

// addFirst appends a pinned or recent phrase to r.leading, unless it is a duplicate or banned. The phrase need not be in the
// index.
func (r *ranking) addFirst(p corpus.Phrase, kind, rule string) {
	if indexOf(r.leading, p.Normalized) >= 0 || r.Rules.IsBanned(p.Text, p.Normalized) {
		return
	}
	known, _ := r.View.Find(p.Normalized)
	p.Category = known.Category
	r.leading = append(r.leading, candidate{Match: corpus.Match{Phrase: p}, kind: kind, rule: rule})
}

// matchesExactly reports whether a phrase matches the query exactly. The patterns must not allow edits yet. Every phrase matches
// an empty query.
func (r *ranking) matchesExactly(k *keyedPhrase) bool {
	_, matches := k.match(r.words, nil)
	return matches || len(r.words) == 0
}

func (r *ranking) addPins() {
	form := ""
	if len(r.Forms) > 0 {
		form = r.Forms[0]
	}

	for i := range r.Rules.pins {
		p := &r.Rules.pins[i]
		if len(r.leading) < r.Limit && strings.HasPrefix(form, p.prefix) && (form == p.prefix || r.matchesExactly(&p.keyedPhrase)) {
			r.addFirst(p.Phrase, pb.Pinned, p.rule)
		}
	}
}

// addRecent adds the user's recent searches. They take at most half of the results, rounded up, except that for an empty query they
// also fill the positions that trending phrases leave free.
func (r *ranking) addRecent() {
	limit := len(r.leading) + (r.Limit+1)/2
	if len(r.words) == 0 {
		limit = max(limit, r.Limit-len(r.trends()))
	}

	for i := range r.User.recent {
		if k := &r.User.recent[i]; r.Personal > 0 && len(r.leading) < limit && r.matchesExactly(k) {
			r.addFirst(k.Phrase, pb.Recent, "")
		}
	}
}

func (r *ranking) trends() []*trend {
	if r.Trending == 0 {
		return nil
	}
	return r.Trends.best
}

func (r *ranking) addTrends() {
	for _, t := range r.trends() {
		if len(r.others) < MaxLimit {
			r.add(corpus.Match{Phrase: t.Phrase}, pb.Popular)
		}
	}
	r.sort()
}

// add adds a match unless the phrase is banned or already has a better match. It reports whether the phrase is new and not demoted.
func (r *ranking) add(m corpus.Match, kind string) bool {
	if indexOf(r.leading, m.Normalized) >= 0 {
		return false
	}

	old := indexOf(r.others, m.Normalized)
	if old >= 0 && r.others[old].Penalty <= m.Penalty {
		return false
	}

	if r.Rules.IsBanned(m.Text, m.Normalized) {
		r.search.Reject(m)
		return false
	}

	c := candidate{Match: m, kind: kind, boost: r.Rules.boosts[m.Normalized]}
	if lift := r.Trends.lifts[m.Normalized]; lift > 0 && r.Trending > 0 {
		c.kind = pb.Trending
		c.trend = int32(r.Trending * float64(lift))
	}

	if slices.Contains(r.User.categories, m.Category) {
		c.category = int32(r.Personal * categoryLift)
	}

	if c.rank = corpus.Rank(m.Score-m.Penalty+c.trend+c.boost+c.category, m.Normalized); old >= 0 {
		r.others[old] = c
		return false
	}

	r.others = append(r.others, c)
	return c.boost >= 0
}

func (r *ranking) sort() {
	slices.SortFunc(r.others, func(a, b candidate) int { return cmp.Compare(b.rank, a.rank) })
}

// allowEdits sets the number of edits (typos) that the patterns allow, and reports whether any pattern is long enough for that many.
func (r *ranking) allowEdits(edits int, anyStart bool) (isPossible bool) {
	for _, p := range r.words {
		p.Edits = min(edits, p.MaxEdits())
		p.AnyStart = anyStart
		isPossible = isPossible || p.Edits == edits
	}
	return isPossible
}

// addMatches searches with increasing typo tolerance. It allows one edit, then two if there are few results, and finally a wrong
// first letter if there are none.
func (r *ranking) addMatches() {
	const few = 3
	r.allowEdits(1, false)
	r.collect()
	if len(r.leading)+len(r.others) < min(few, r.Limit) && r.allowEdits(2, false) {
		r.collect()
	}

	for edits := 1; len(r.leading)+len(r.others) == 0 && r.allowEdits(edits, true); edits++ {
		r.collect()
	}

	r.keepExact()
}

// addNextWords handles a query whose last word is complete. It reports whether any phrases continue after that word.
func (r *ranking) addNextWords() bool {
	typed := r.words[0]
	r.words[0] = tree.NewPattern(r.Forms[0] + " ")
	if r.collect(); len(r.others) == 0 {
		r.words[0] = typed
		return false
	}

	if whole, exists := r.View.Find(r.Forms[0]); exists {
		r.add(corpus.Match{Phrase: whole}, pb.Popular)
		r.sort()
	}
	return true
}

// collect replaces r.others by the best matches.
func (r *ranking) collect() {
	r.others = r.others[:0]
	wanted := r.Limit
	if len(r.User.categories) > 0 && r.Personal > 0 {
		wanted = MaxLimit
	}

	for m := range r.search.Matches(r.words, r.sounds) {
		if r.add(m, pb.Popular) {
			wanted--
		}
		if wanted == 0 {
			break
		}
	}

	r.collectAdjusted()
	r.sort()
}

// collectAdjusted adds the matches whose ranks are not stored in the trees, such as trending and boosted phrases.
func (r *ranking) collectAdjusted() {
	limit := MaxLimit
	for _, t := range r.trends() {
		if m, matches := t.match(r.words, r.sounds); matches && limit > 0 {
			r.add(m, pb.Popular)
			limit--
		}
	}

	for i := range r.Rules.promoted {
		if m, matches := r.Rules.promoted[i].match(r.words, r.sounds); matches {
			r.add(m, pb.Popular)
		}
	}

	for i := range r.User.recent {
		if m, matches := r.User.recent[i].match(r.words, r.sounds); matches && r.Personal > 0 {
			m.Score = singleSearchScore(r.Now, machine.PopularityHalfLife)
			r.add(m, pb.Recent)
		}
	}
}

// keepExact replaces the lowest-ranked typo matches with exact matches, so that popular typo matches cannot crowd those out. It
// reserves a third of the positions for exact matches, but at most three.
func (r *ranking) keepExact() {
	limit := max(r.Limit-len(r.leading), 0)
	r.others = r.others[:min(len(r.others), limit)]
	lacksExact := func() bool {
		exact := 0
		for i := range r.others {
			exact += 1 - min(r.others[i].Edits, 1)
		}
		return len(r.others) == limit && exact < min(3, limit/3)
	}
	if !lacksExact() {
		return
	}

	r.allowEdits(0, false)
	for m := range r.search.Matches(r.words, nil) {
		if r.Rules.boosts[m.Normalized] >= 0 && r.add(m, pb.Popular) {
			last := limit - 1
			for r.others[last].Edits == 0 {
				last--
			}
			r.others = slices.Delete(r.others, last, last+1)
		}

		if !lacksExact() {
			break
		}
	}
}

// formatRounded formats a number with two significant digits.
func formatRounded(number float64) string {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(number, 'e', 1, 64), 64) // cannot fail on the output of FormatFloat
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

// why explains the candidate's rank, for queries that set explain.
func (c *candidate) why(now time.Time) string {
	switch {
	case c.kind == pb.Pinned:
		return "pinned by the rule " + c.rule
	case c.kind == pb.Recent && c.Score == 0:
		return "a recent search of the user"
	}

	parts := []string{formatRounded(factorOf(c.Score-singleSearchScore(now, machine.PopularityHalfLife))) + " searches, by their age"}
	editCost := int32(c.Edits) * corpus.EditPenalty
	for _, part := range []struct {
		score  int32
		reason string
	}{{-editCost, "typos"}, {editCost - c.Penalty, "later word"}, {c.trend, "trend"}, {c.boost, "boost"}, {c.category, "category"}} {
		switch {
		case part.score > 0:
			parts = append(parts, part.reason+" ×"+formatRounded(factorOf(part.score)))
		case part.score < 0:
			parts = append(parts, part.reason+" ÷"+formatRounded(factorOf(-part.score)))
		}
	}

	return strings.Join(parts, "; ")
}
