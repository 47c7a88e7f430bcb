package guard

import (
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// reach describes which clients get a feature, meaning any value other than that of the off variant. It is a decision
// tree whose conditions are opaque: two conditions are equal only if their text is.
type reach struct {
	// condition decides between then and otherwise. It is empty in a leaf.
	condition string
	then      *reach
	// hashed identifies the bucketing value of a split. Within the hash's range from 0 to 1, certain are the spans that are sure
	// to get the feature now, and possible those that may get it now or later. For clients without that value, otherwise applies.
	hashed            string
	certain, possible []span
	otherwise         *reach
}

type span struct{ from, to float64 }

// The leaves.
var offForAll, onForAll = &reach{}, &reach{}

// opaque returns a reach about which nothing is known, except that it equals any other with the same text.
func opaque(text string) *reach { return &reach{condition: text, then: onForAll, otherwise: offForAll} }

// reachOf returns the reach of a flag. off is the JSON of the value that means "no feature".
func reachOf(flag *eval.Item, off string, now time.Time) *reach {
	var d struct {
		DefaultVariant string
		Prerequisites  json.RawMessage
		Targeting      any
		Rollout        *rollout
	}

	text := json.NewDecoder(strings.NewReader(flag.JSON))
	text.UseNumber() // conditions with different large numbers must differ
	if err := text.Decode(&d); err != nil || !flag.Enabled() {
		return opaque("the client's default")
	}

	b := builder{flag, off}
	r := b.variant(d.DefaultVariant)
	if d.Rollout != nil {
		r = d.Rollout.reach(b.variant(d.Rollout.Variant), r, now)
	}

	r = b.rule(d.Targeting, r)
	if d.Prerequisites != nil {
		r = &reach{condition: string(d.Prerequisites), then: r, otherwise: b.variant(flag.OffVariant())}
	}
	return r
}

type builder struct {
	flag *eval.Item
	off  string
}

func (b builder) variant(name string) *reach {
	switch b.flag.ValueOf(name) {
	case "":
		return opaque("the client's default")
	case b.off:
		return offForAll
	}
	return onForAll
}

// rule returns the reach of targeting. undecided applies where it gives null.
func (b builder) rule(rule any, undecided *reach) *reach {
	op, argument, _ := logic.Operation(rule)
	args, _ := argument.([]any)
	name, isName := logic.Name(rule)
	switch {
	case rule == nil:
		return undecided
	case isName:
		return b.variant(name)
	case op == "if" || op == "?:":
		r := undecided
		if len(args)%2 == 1 {
			r = b.rule(args[len(args)-1], undecided)
		}

		for i := len(args)/2*2 - 2; i >= 0; i -= 2 {
			r = &reach{condition: textOf(args[i]), then: b.rule(args[i+1], undecided), otherwise: r}
		}
		return r
	case op == "fractional" && len(args) > 0:
		if r := b.split(args, undecided); r != nil {
			return r
		}
	}

	return opaque(b.flag.JSON)
}

// split returns the reach of a fractional, or nil if its shares are not constant.
func (b builder) split(shares []any, undecided *reach) *reach {
	r := &reach{hashed: logic.TargetingKey, otherwise: undecided}
	if _, isShare := shares[0].([]any); !isShare {
		r.hashed = textOf(shares[0])
		shares = shares[1:]
	}

	total := 0.0
	for _, share := range shares {
		pair, _ := share.([]any)
		if len(pair) != 2 {
			return nil
		}

		number, _ := pair[1].(json.Number)
		weight, err := number.Float64()

		served := b.rule(pair[0], undecided)
		if err != nil || weight < 0 || (served != onForAll && served != offForAll) {
			return nil
		}
		if served == onForAll {
			r.certain = append(r.certain, span{total, total + weight})
		}
		total += weight
	}

	if total == 0 {
		return undecided
	}

	for i, s := range r.certain {
		r.certain[i] = span{s.from / total, s.to / total}
	}

	r.possible = r.certain
	return r
}

func textOf(rule any) string {
	text, _ := json.Marshal(rule) // it was JSON before
	return string(text)
}

type rollout struct {
	Variant  string
	BucketBy any
	Steps    []struct {
		At      time.Time
		Percent float64
	}
}

// reach returns the reach of a rollout that moves clients from one variant to another.
func (ro *rollout) reach(to, from *reach, now time.Time) *reach {
	if to == from {
		return to
	}
	if to != onForAll || from != offForAll {
		return opaque(textOf(ro) + strconv.FormatBool(to == onForAll))
	}

	// The share is between those of the last step that has begun and the next one.
	var least, most float64
	begun := true
	for _, step := range ro.Steps {
		switch share := step.Percent / 100; {
		case !step.At.After(now):
			least = share
			most = share
		case begun:
			least = min(least, share)
			most = max(most, share)
			begun = false
		default:
			most = max(most, share)
		}
	}

	r := &reach{hashed: logic.TargetingKey, certain: []span{{0, least}}, possible: []span{{0, most}}, otherwise: from}
	if attribute, isName := ro.BucketBy.(string); isName && attribute != "" && attribute != logic.TargetingKey {
		r.hashed = textOf(map[string]string{"var": attribute})
	} else if !isName && ro.BucketBy != nil {
		r.hashed = textOf(ro.BucketBy)
	}

	switch { // at 100%, a rollout includes even clients without a bucketing value
	case least == 1:
		r.otherwise = onForAll
	case most == 1:
		r.otherwise = opaque(textOf(ro))
	}
	return r
}

// within reports whether a is provably a subset of b: every client that gets the feature under a also gets it under b.
func within(a, b *reach) bool {
	steps := 100_000 // comparing different conditions can take exponential time
	var is func(a, b *reach) bool
	is = func(a, b *reach) bool {
		switch steps--; {
		case a == offForAll || b == onForAll:
			return true
		case steps < 0:
			return false
		case a.condition != "" && a.condition == b.condition:
			return is(a.then, b.then) && is(a.otherwise, b.otherwise)
		case a.hashed != "" && a.hashed == b.hashed:
			return covers(b.certain, a.possible) && is(a.otherwise, b.otherwise)
		case a.hashed != "" && covers(nil, a.possible):
			return is(a.otherwise, b)
		case b.hashed != "" && covers(b.certain, []span{{0, 1}}):
			return is(a, b.otherwise)
		}

		return (b.condition != "" && is(a, b.then) && is(a, b.otherwise)) || (a.condition != "" && is(a.then, b) && is(a.otherwise, b))
	}

	return is(a, b)
}

// covers reports whether spans, which must be in ascending order, fully include each of others.
func covers(spans, others []span) bool {
	return !slices.ContainsFunc(others, func(rest span) bool {
		for _, s := range spans {
			if s.from <= rest.from {
				rest.from = max(rest.from, s.to)
			}
		}
		return rest.from < rest.to
	})
}
