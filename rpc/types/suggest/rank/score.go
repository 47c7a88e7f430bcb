package rank

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/tree"
)

// scoreOfFactor returns the score increase that corresponds to multiplying a search count by factor.
func scoreOfFactor(factor float64) int32 {
	return int32(math.Round(corpus.ScorePerDoubling * math.Log2(factor)))
}

func factorOf(score int32) float64 { return math.Exp2(float64(score) / corpus.ScorePerDoubling) }

func scoreOf(s *state.Sum) int32 {
	return int32(s.GetEra())*corpus.ScorePerDoubling + scoreOfFactor(float64(max(s.GetUnits(), 1))/machine.UnitWeight)
}

// singleSearchScore returns the score of a phrase with exactly one search, made at now.
func singleSearchScore(now time.Time, halfLife int64) int32 {
	return scoreOf(machine.WeightAt(machine.UnitWeight, fsm.Time(now.UnixMilli()), halfLife))
}

// PhraseOf converts a stored phrase to its in-memory form.
func PhraseOf(p *state.Phrase) corpus.Phrase {
	converted := corpus.Phrase{Normalized: p.Normal, Text: p.Text, Category: p.Category, Score: scoreOf(p.Slow)}
	if len(p.Aliases) > 0 {
		converted.Aliases = strings.Join(p.Aliases, "\x00") + "\x00"
	}
	return converted
}

// keyedPhrase is a phrase that is matched directly instead of through the trees.
type keyedPhrase struct {
	corpus.Phrase
	keys   []corpus.Key
	sounds []string
}

func withKeys(p corpus.Phrase) keyedPhrase { return keyedPhrase{p, p.Keys(), p.PhoneticKeys()} }

// match returns the lowest-cost match for any of the patterns, with the same costs as corpus.Search.Matches.
func (k *keyedPhrase) match(words, sounds []*tree.Pattern) (best corpus.Match, matches bool) {
	for _, p := range sounds {
		for _, key := range k.sounds {
			if _, ok := p.Match(key); ok {
				best = corpus.Match{Phrase: k.Phrase, Edits: 1, Penalty: corpus.EditPenalty}
				matches = true
			}
		}
	}

	for _, p := range words {
		for _, key := range k.keys {
			edits, ok := p.Match(key.Text)
			if cost := key.Penalty + int32(edits)*corpus.EditPenalty; ok && (!matches || cost < best.Penalty) {
				best = corpus.Match{Phrase: k.Phrase, Edits: edits, Penalty: cost}
				matches = true
			}
		}
	}

	return best, matches
}

// trend is a phrase with the score of its fast-decaying search count.
type trend struct {
	keyedPhrase
	fast int32
}

// lift returns the ratio of the phrase's recent search rate to its usual rate, as a score. It is 0 unless the phrase is trending.
// oneSlow and oneFast are the results of singleSearchScore for the popularity half-life and the trend half-life.
func (t *trend) lift(oneSlow, oneFast int32) int32 {
	// The threshold is just under 20, because searches have decayed slightly by the time they are published.
	const minSearches, minRatio = 19.5, 4
	recent := t.fast - oneFast
	ratio := recent + scoreOfFactor(machine.PopularityHalfLife/machine.TrendHalfLife) - (t.Score - oneSlow)
	if recent < scoreOfFactor(minSearches) || ratio < scoreOfFactor(minRatio) {
		return 0
	}
	return ratio
}

// TrendTracker tracks the trending phrases of an index. Its zero value is empty. It is not safe for concurrent use.
type TrendTracker struct {
	byForm    map[string]*trend
	latest    *Trends
	bans      uint64
	isChanged bool
}

// Record records a change to a phrase. Only phrases with a fast-decaying count are tracked.
func (r *TrendTracker) Record(p *state.Phrase) {
	if r.byForm[p.Normal] == nil && p.Fast == nil {
		return
	}

	if r.isChanged = true; p.Fast == nil {
		delete(r.byForm, p.Normal)
		return
	}

	if r.byForm == nil {
		r.byForm = make(map[string]*trend)
	}

	r.byForm[p.Normal] = &trend{keyedPhrase{Phrase: PhraseOf(p)}, scoreOf(p.Fast)}
}

// Trends is a snapshot of the top trending phrases. It is safe for concurrent use.
type Trends struct {
	at time.Time
	// best is sorted by descending recent search count. lifts holds the result of trend.lift by normal form.
	best  []*trend
	lifts map[string]int32
}

// Trends returns the trending phrases that are not banned. The result is cached until the next full minute, or until a phrase or the
// bans change.
func (r *TrendTracker) Trends(bans corpus.Bans, now time.Time) *Trends {
	const maxTrends = 1000
	now = now.Truncate(time.Minute) // so that all nodes compute the same trends
	if r.latest != nil && !r.isChanged && r.latest.at.Equal(now) && r.bans == bans.Version {
		return r.latest
	}

	oneSlow := singleSearchScore(now, machine.PopularityHalfLife)
	oneFast := singleSearchScore(now, machine.TrendHalfLife)

	// A lift can only fall until the phrase next changes, so phrases whose lift is 0 need not be tracked.
	maps.DeleteFunc(r.byForm, func(_ string, t *trend) bool { return t.lift(oneSlow, oneFast) == 0 })
	best := slices.SortedFunc(maps.Values(r.byForm), func(a, b *trend) int {
		return cmp.Or(cmp.Compare(b.fast, a.fast), strings.Compare(a.Normalized, b.Normalized))
	})
	if r.bans = bans.Version; r.bans != 0 {
		best = slices.DeleteFunc(best, func(t *trend) bool { return bans.Has(t.Text, t.Normalized) })
	}

	r.latest = &Trends{at: now, best: best[:min(len(best), maxTrends)], lifts: make(map[string]int32)}
	r.isChanged = false

	for _, t := range r.latest.best {
		if r.latest.lifts[t.Normalized] = t.lift(oneSlow, oneFast); t.keys == nil {
			t.keyedPhrase = withKeys(t.Phrase)
		}
	}
	return r.latest
}
