package eval

import (
	"math"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

const (
	bucketsPerPercent = 1000
	rolloutBuckets    = 100 * bucketsPerPercent
	maxRolloutSteps   = 100

	// Within these years, the product of Unix seconds and buckets is exact in flagd's float64 arithmetic.
	firstYear, lastYear = 1970, 3999
)

// rollout is a scheduled percentage rollout. Each context is hashed to a bucket, and the lowest-numbered buckets get the variant, so a
// context keeps it as long as the percentage does not decrease.
type rollout struct {
	variant  string
	bucketBy *logic.Rule // nil for the targeting key
	linear   bool
	steps    []rolloutStep
}

type rolloutStep struct {
	unixTime int64 // Unix seconds, like flagd's timestamp
	buckets  int64
}

// buckets returns how many buckets get the variant at the Unix time now.
func (r *rollout) buckets(now int64) int64 {
	var last rolloutStep
	for i, next := range r.steps {
		if now < next.unixTime {
			if r.linear && i > 0 {
				return last.buckets + (next.buckets-last.buckets)*(now-last.unixTime)/(next.unixTime-last.unixTime)
			}
			break
		}
		last = next
	}
	return last.buckets
}

// bucketsRule returns a JsonLogic rule that computes the same value as the method buckets.
func (r *rollout) bucketsRule() any {
	now := variable(logic.Timestamp)
	var branches []any
	var last rolloutStep
	for i, next := range r.steps {
		var buckets any = last.buckets
		if span := next.unixTime - last.unixTime; r.linear && i > 0 && span > 0 {
			// JsonLogic has no integer division, so the remainder is subtracted first.
			product := call("*", next.buckets-last.buckets, call("-", now, last.unixTime))
			buckets = call("+", last.buckets, call("/", call("-", product, call("%", product, span)), span))
		}

		branches = append(branches, call("<", now, next.unixTime), buckets)
		last = next
	}

	return call("if", append(branches, last.buckets)...)
}

// bucketingRule converts a bucketBy field, which is an attribute name or a rule, to a rule. It returns nil for the targeting key.
func bucketingRule(bucketBy any) any {
	switch attribute, ok := bucketBy.(string); {
	case !ok:
		return bucketBy
	case attribute == "" || attribute == logic.TargetingKey:
		return nil
	default:
		return variable(attribute)
	}
}

func (p *parser) rollout(f field) *rollout {
	o := p.object(f, "variant", "bucketBy", "mode", "steps")
	p.item.dependsOnTime = true
	p.requiredString(o.get("variant"))

	by := o.get("bucketBy")
	by.value = bucketingRule(by.value)
	if _, _, ok := logic.Operation(by.value); !ok && by.value != nil {
		p.failf(by.pointer, "must be the name of an attribute, or a rule")
	}

	r := &rollout{variant: p.variantName(o.get("variant")), bucketBy: p.rule(by), linear: p.either(o.get("mode"), "linear", "step")}
	var previous time.Time
	for i, element := range p.list(o.get("steps"), maxRolloutSteps) {
		s := p.object(element, "at", "percent")
		at, err := time.Parse(time.RFC3339, p.requiredString(s.get("at")))
		if err != nil || at.Year() < firstYear || at.Year() > lastYear {
			p.failf(s.get("at").pointer, "step %d needs a time such as 2030-01-31T09:00:00Z, in the years %d to %d", i+1, firstYear, lastYear)
		} else if !at.After(previous) {
			p.failf(s.get("at").pointer, "step %d must be later than step %d", i+1, i)
		}

		percent, ok := s.values["percent"].(float64)
		if whole, isWhole := s.values["percent"].(int64); isWhole {
			percent = float64(whole)
			ok = true
		}

		if !ok || percent < 0 || percent > 100 {
			p.failf(s.get("percent").pointer, "step %d needs a percent from 0 to 100, not %s", i+1, logic.Describe(s.values["percent"]))
		}

		r.steps = append(r.steps, rolloutStep{at.Unix(), int64(math.Round(percent * bucketsPerPercent))})
		previous = at
	}

	if len(r.steps) == 0 {
		p.failf(o.get("steps").pointer, "a rollout needs at least one step")
	}
	return r
}

// RolloutEnd returns the time of the last step of a flag's rollout, or the zero time if it has none.
func (it *Item) RolloutEnd() time.Time {
	if it.flag == nil || it.flag.rollout == nil {
		return time.Time{}
	}
	steps := it.flag.rollout.steps
	return time.Unix(steps[len(steps)-1].unixTime, 0)
}

// RulesReadClock reports whether the item has a rule, other than a rollout, whose result depends on the current time.
func (it *Item) RulesReadClock() bool { return it.rulesReadClock }

// RolloutStart returns the time and the percentage of the first step of a flag's rollout, or zero values if it has none.
func (it *Item) RolloutStart() (at time.Time, percent float64) {
	if it.flag == nil || it.flag.rollout == nil {
		return time.Time{}, 0
	}
	first := it.flag.rollout.steps[0]
	return time.Unix(first.unixTime, 0), float64(first.buckets) / bucketsPerPercent
}

// RolloutPercent returns the percentage of a flag's rollout at the given time, or 0 if it has none.
func (it *Item) RolloutPercent(at time.Time) float64 {
	if it.flag == nil || it.flag.rollout == nil {
		return 0
	}
	return float64(it.flag.rollout.buckets(at.Unix())) / bucketsPerPercent
}
