// Package rank chooses and orders the suggestions for a query: by popularity, by trends, by the user's own history, and by rules.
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
const categoryLift = 2 * corpus.Doubling

// User holds a user's personalization data. The zero value is an unknown user. It is safe for concurrent use.
type User struct {
	categories []string
	recent     []keyed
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
	// Rules must be the result of In for View.
	Rules *Rules
	User  User
	// Forms has the normal forms of the text and of its alternatives, apart from empty ones.
	Forms []string
	Limit int
	// Trending and Personal are the weights of the profile.
	Trending, Personal float64
	BySound, Explains  bool
	// EndsWord means that the text ends with a space.
	EndsWord bool
}

// candidate is a suggestion with the components of its rank.
type candidate struct {
	corpus.Match
	kind string
	// These add to its score.
	trend, boost, category int32
	rank                   int64
	// rule is the name of its pin.
	rule string
}

// ranking holds the state of one query.
type ranking struct {
	*Query
	search        *corpus.Search
	words, sounds []*tree.Pattern
	// first has the suggestions that come before all others, in order.
	first, others []candidate
}

// Suggest returns the suggestions for a query. isPartial is true if the search exhausted its work budget.
func Suggest(q *Query) (_ []*pb.Suggestion, isPartial bool) {
	r := &ranking{Query: q, search: q.View.Search()}
	for _, form := range q.Forms {
		r.words = append(r.words, tree.NewPattern(form))
		if !q.BySound {
			continue
		}
		if sound := normal.AppendSound(nil, form); len(sound) > 0 {
			r.sounds = append(r.sounds, tree.NewPattern(string(sound)))
		}
	}

	r.addPins()
	r.addRecent()

	if len(r.words) == 0 {
		r.addTrends()
	} else if !q.EndsWord || !r.addNextWords() {
		r.addMatches()
	}

	all := slices.Concat(r.first, r.others)
	suggestions := make([]*pb.Suggestion, min(len(all), q.Limit))
	for i := range suggestions {
		c := &all[i]
		suggestions[i] = &pb.Suggestion{Text: c.Text, Kind: c.kind, Edits: uint32(c.Edits), Category: c.Category}
		if q.Explains {
			suggestions[i].Why = c.why()
		}
	}

	return suggestions, r.search.IsPartial()
}

func indexOf(list []candidate, form string) int {
	for i := range list {
		if list[i].Normal == form {
			return i
		}
	}
	return -1
}

// addFirst adds a phrase that need not be in the index.
func (r *ranking) addFirst(p corpus.Phrase, kind, rule string) {
	if indexOf(r.first, p.Normal) >= 0 || r.Rules.Bans(p.Text, p.Normal) {
		return
	}
	known, _ := r.View.Find(p.Normal)
	p.Category = known.Category
	r.first = append(r.first, candidate{Match: corpus.Match{Phrase: p}, kind: kind, rule: rule})
}

// isTyped reports whether a phrase matches the query exactly. The patterns must not allow edits yet. Every phrase matches an empty
// query.
func (r *ranking) isTyped(k *keyed) bool {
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
		if len(r.first) < r.Limit && strings.HasPrefix(form, p.prefix) && (form == p.prefix || r.isTyped(&p.keyed)) {
			r.addFirst(p.Phrase, pb.Pinned, p.rule)
		}
	}
}

// addRecent adds the user's recent searches. It leaves half of the results for other suggestions, if there can be any.
func (r *ranking) addRecent() {
	room := len(r.first) + (r.Limit+1)/2
	if len(r.words) == 0 {
		room = max(room, r.Limit-len(r.trends()))
	}

	for i := range r.User.recent {
		if k := &r.User.recent[i]; r.Personal > 0 && len(r.first) < room && r.isTyped(k) {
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
	if indexOf(r.first, m.Normal) >= 0 {
		return false
	}

	old := indexOf(r.others, m.Normal)
	if old >= 0 && r.others[old].Cost <= m.Cost {
		return false
	}

	if r.Rules.Bans(m.Text, m.Normal) {
		r.search.Reject(m)
		return false
	}

	c := candidate{Match: m, kind: kind, boost: r.Rules.boosts[m.Normal]}
	if lift := r.Trends.lifts[m.Normal]; lift > 0 && r.Trending > 0 {
		c.kind = pb.Trending
		c.trend = int32(r.Trending * float64(lift))
	}

	if slices.Contains(r.User.categories, m.Category) {
		c.category = int32(r.Personal * categoryLift)
	}

	if c.rank = corpus.Rank(m.Score-m.Cost+c.trend+c.boost+c.category, m.Normal); old >= 0 {
		r.others[old] = c
		return false
	}

	r.others = append(r.others, c)
	return c.boost >= 0
}

func (r *ranking) sort() {
	slices.SortFunc(r.others, func(a, b candidate) int { return cmp.Compare(b.rank, a.rank) })
}

// allow sets the edits that the patterns allow, and reports whether any pattern is long enough for that many.
func (r *ranking) allow(edits int, anyStart bool) (isPossible bool) {
	for _, p := range r.words {
		p.Edits = min(edits, p.MaxEdits())
		p.AnyStart = anyStart
		isPossible = isPossible || p.Edits == edits
	}
	return isPossible
}

// addMatches tries a second edit only if one gives few suggestions, and a wrong first letter only if nothing else is found.
func (r *ranking) addMatches() {
	const few = 3
	r.allow(1, false)
	r.collect()
	if len(r.first)+len(r.others) < min(few, r.Limit) && r.allow(2, false) {
		r.collect()
	}

	for edits := 1; len(r.first)+len(r.others) == 0 && r.allow(edits, true); edits++ {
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

	r.collectBeside()
	r.sort()
}

// collectBeside adds the matches whose ranks are not stored in the trees, such as trending and boosted phrases.
func (r *ranking) collectBeside() {
	room := MaxLimit
	for _, t := range r.trends() {
		if m, matches := t.match(r.words, r.sounds); matches && room > 0 {
			r.add(m, pb.Popular)
			room--
		}
	}

	for i := range r.Rules.lifted {
		if m, matches := r.Rules.lifted[i].match(r.words, r.sounds); matches {
			r.add(m, pb.Popular)
		}
	}

	for i := range r.User.recent {
		if m, matches := r.User.recent[i].match(r.words, r.sounds); matches && r.Personal > 0 {
			m.Score = oneSearch(time.Now(), machine.Slow)
			r.add(m, pb.Recent)
		}
	}
}

// keepExact gives the last positions to exact matches if popular corrections would otherwise leave fewer than three of them.
func (r *ranking) keepExact() {
	room := max(r.Limit-len(r.first), 0)
	r.others = r.others[:min(len(r.others), room)]
	lacksExact := func() bool {
		exact := 0
		for i := range r.others {
			exact += 1 - min(r.others[i].Edits, 1)
		}
		return len(r.others) == room && exact < min(3, room/3)
	}
	if !lacksExact() {
		return
	}

	r.allow(0, false)
	for m := range r.search.Matches(r.words, nil) {
		if r.Rules.boosts[m.Normal] >= 0 && r.add(m, pb.Popular) {
			last := room - 1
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

// about formats a number with two significant digits.
func about(number float64) string {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(number, 'e', 1, 64), 64) // it is valid
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

func (c *candidate) why() string {
	switch {
	case c.kind == pb.Pinned:
		return "pinned by the rule " + c.rule
	case c.kind == pb.Recent && c.Score == 0:
		return "a recent search of the user"
	}

	parts := []string{about(factorOf(c.Score-oneSearch(time.Now(), machine.Slow))) + " searches, by their age"}
	editCost := int32(c.Edits) * corpus.EditCost
	for _, part := range []struct {
		score  int32
		reason string
	}{{-editCost, "typos"}, {editCost - c.Cost, "later word"}, {c.trend, "trend"}, {c.boost, "boost"}, {c.category, "category"}} {
		switch {
		case part.score > 0:
			parts = append(parts, part.reason+" ×"+about(factorOf(part.score)))
		case part.score < 0:
			parts = append(parts, part.reason+" ÷"+about(factorOf(-part.score)))
		}
	}

	return strings.Join(parts, "; ")
}
