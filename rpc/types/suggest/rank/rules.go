package rank

import (
	"slices"
	"time"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

// Rules holds the compiled ban, pin and boost rules of an index that are in effect during one period. It is safe for concurrent use.
type Rules struct {
	// The period during which these rules apply. until is zero if no rule starts or ends later.
	from, until time.Time

	banned normal.WordSet
	// banHash is a hash of the banned words, or 0 if there are none.
	banHash uint64
	pins    []pin
	// boosts maps normal forms to score adjustments. promoted holds the phrases that have a rule with a factor above 1.
	boosts   map[string]int32
	promoted []keyedPhrase
}

type pin struct {
	keyedPhrase
	prefix, rule string
}

func phraseFor(text string) keyedPhrase {
	return withKeys(corpus.Phrase{Normalized: normal.Form(text), Text: text})
}

// Compile compiles the rules that are in effect at now. Pins keep their order.
func Compile(all []*pb.SuggestRule, now time.Time) *Rules {
	const maxBoost = 40 * corpus.ScorePerDoubling
	r := &Rules{from: now, boosts: make(map[string]int32)}
	for _, rule := range all {
		switch {
		case rule.From != nil && rule.From.AsTime().After(now):
			r.endAt(rule.From.AsTime())
			continue
		case rule.Until != nil && !rule.Until.AsTime().After(now):
			continue
		case rule.Until != nil:
			r.endAt(rule.Until.AsTime())
		}

		switch p := phraseFor(rule.Text); rule.Action {
		case pb.Ban:
			for _, word := range rule.Words {
				r.banned.Add(normal.Form(word))
				r.banHash = max(xxh3.HashStringSeed(word, r.banHash), 1)
			}
		case pb.Pin:
			r.pins = append(r.pins, pin{p, normal.Form(rule.Prefix), rule.Name})
		case pb.Boost:
			r.boosts[p.Normalized] = min(max(r.boosts[p.Normalized]+scoreOfFactor(rule.Factor), -maxBoost), maxBoost)
			if rule.Factor > 1 {
				r.promoted = append(r.promoted, p)
			}
		}
	}

	return r
}

func (r *Rules) endAt(t time.Time) {
	if r.until.IsZero() || t.Before(r.until) {
		r.until = t
	}
}

// ValidAt reports whether t is within the period for which r was compiled.
func (r *Rules) ValidAt(t time.Time) bool {
	return !t.Before(r.from) && (r.until.IsZero() || t.Before(r.until))
}

// IsBanned reports whether text, whose normal form is form, is banned.
func (r *Rules) IsBanned(text, form string) bool { return r.banned.Matches(text, form) }

// AllBans returns the ban rules in the form that package corpus uses.
func (r *Rules) AllBans() corpus.Bans { return corpus.Bans{Version: r.banHash, Has: r.IsBanned} }

// Resolve returns the rules prepared for queries on v, with their phrases resolved against the index.
func (r *Rules) Resolve(v *corpus.View) *Rules {
	bound := *r
	bound.pins = slices.Clone(r.pins)
	bound.promoted = nil

	for i, p := range r.pins {
		if known, exists := v.Find(p.Normalized); exists {
			known.Text = p.Text
			bound.pins[i].keyedPhrase = withKeys(known)
		}
	}

	for _, p := range r.promoted {
		if known, exists := v.Find(p.Normalized); exists {
			bound.promoted = append(bound.promoted, withKeys(known))
		}
	}
	return &bound
}
