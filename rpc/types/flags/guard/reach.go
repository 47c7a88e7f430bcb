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

// reach describes which clients get a feature, meaning any value other than that of the off variant. It is a decision tree.
// Each node is a condition, a percentage split, or one of the leaves offForAll and onForAll. Conditions are not interpreted:
// two conditions are equal only if their text is.
type reach struct {
	// condition chooses the subtree: the field then if it is true, and the field otherwise if it is false. It is empty in a split
	// and in a leaf.
	condition string
	then      *reach
	// bucketBy identifies the expression whose hash, scaled to between 0 and 1, places a client in a split. It is set only in a split.
	bucketBy string
	// certain lists the hash ranges that definitely get the feature now, and possible those that may get it now or later.
	certain, possible []span
	// otherwise applies if the condition is false or, in a split, if the client has no value to hash.
	otherwise *reach
}

// span is a range of hash values between 0 and 1.
type span struct{ from, to float64 }

// The two leaves of the tree. They are compared by pointer.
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

// builder converts the parts of one flag's definition to reach trees.
type builder struct {
	flag *eval.Item
	off  string // JSON value of the off variant
}

// variant returns the reach of serving the named variant to all clients.
func (b builder) variant(name string) *reach {
	switch b.flag.ValueOf(name) {
	case "":
		return opaque("the client's default")
	case b.off:
		return offForAll
	}
	return onForAll
}

// rule returns the reach of a targeting rule. fallback applies where the rule evaluates to null.
func (b builder) rule(rule any, fallback *reach) *reach {
	op, argument, _ := logic.Operation(rule)
	args, _ := argument.([]any)
	name, isName := logic.VariantName(rule)
	switch {
	case rule == nil:
		return fallback
	case isName:
		return b.variant(name)
	case op == "if" || op == "?:":
		// The arguments are pairs of condition and result, with an optional final else value. Build the tree from the end.
		r := fallback
		if len(args)%2 == 1 {
			r = b.rule(args[len(args)-1], fallback)
		}

		for i := len(args)/2*2 - 2; i >= 0; i -= 2 {
			r = &reach{condition: textOf(args[i]), then: b.rule(args[i+1], fallback), otherwise: r}
		}
		return r
	case op == "fractional" && len(args) > 0:
		if r := b.split(args, fallback); r != nil {
			return r
		}
	}

	return opaque(b.flag.JSON)
}

// split returns the reach of a "fractional" operation, or nil if its variants and weights are not constant.
func (b builder) split(shares []any, fallback *reach) *reach {
	r := &reach{bucketBy: logic.TargetingKey, otherwise: fallback}
	if _, isShare := shares[0].([]any); !isShare {
		r.bucketBy = textOf(shares[0])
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

		served := b.rule(pair[0], fallback)
		if err != nil || weight < 0 || (served != onForAll && served != offForAll) {
			return nil
		}
		if served == onForAll {
			r.certain = append(r.certain, span{total, total + weight})
		}
		total += weight
	}

	if total == 0 {
		return fallback
	}

	for i, s := range r.certain {
		r.certain[i] = span{s.from / total, s.to / total}
	}

	r.possible = r.certain
	return r
}

func textOf(rule any) string {
	text, _ := json.Marshal(rule) // cannot fail: rule was decoded from JSON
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

	// The fraction of clients that get the feature now lies between the fractions of the current rollout step and the next one.
	// minShare is the lower of the two. maxShare is the highest fraction of the current step and all later steps.
	var minShare, maxShare float64
	awaitingNextStep := true
	for _, step := range ro.Steps {
		switch share := step.Percent / 100; {
		case !step.At.After(now):
			minShare = share
			maxShare = share
		case awaitingNextStep:
			minShare = min(minShare, share)
			maxShare = max(maxShare, share)
			awaitingNextStep = false
		default:
			maxShare = max(maxShare, share)
		}
	}

	r := &reach{bucketBy: logic.TargetingKey, certain: []span{{0, minShare}}, possible: []span{{0, maxShare}}, otherwise: from}
	if attribute, isName := ro.BucketBy.(string); isName && attribute != "" && attribute != logic.TargetingKey {
		r.bucketBy = textOf(map[string]string{"var": attribute})
	} else if !isName && ro.BucketBy != nil {
		r.bucketBy = textOf(ro.BucketBy)
	}

	switch { // at 100%, a rollout includes even clients without a bucketing value
	case minShare == 1:
		r.otherwise = onForAll
	case maxShare == 1:
		r.otherwise = opaque(textOf(ro))
	}
	return r
}

// isSubset reports whether a is provably a subset of b: every client that gets the feature under a also gets it under b.
func isSubset(a, b *reach) bool {
	stepsLeft := 100_000 // comparing different conditions can take exponential time
	var subset func(a, b *reach) bool
	subset = func(a, b *reach) bool {
		switch stepsLeft--; {
		case a == offForAll || b == onForAll:
			return true
		case stepsLeft < 0:
			return false
		case a.condition != "" && a.condition == b.condition:
			return subset(a.then, b.then) && subset(a.otherwise, b.otherwise)
		case a.bucketBy != "" && a.bucketBy == b.bucketBy:
			return covers(b.certain, a.possible) && subset(a.otherwise, b.otherwise)
		case a.bucketBy != "" && covers(nil, a.possible):
			return subset(a.otherwise, b)
		case b.bucketBy != "" && covers(b.certain, []span{{0, 1}}):
			return subset(a, b.otherwise)
		}

		return (b.condition != "" && subset(a, b.then) && subset(a, b.otherwise)) || (a.condition != "" && subset(a.then, b) && subset(a.otherwise, b))
	}

	return subset(a, b)
}

// covers reports whether spans, which must be in ascending order, together contain every span in others.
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
