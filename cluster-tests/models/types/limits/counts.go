package limits

import (
	"cmp"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// checkCounters checks every response about a counter against what clients did, without trusting any number from the
// cluster. A count must include all writes that were acknowledged before the request, and none that began after the
// answer. It never decreases, and no two writes get the same count.
func checkCounters(ops []history.Op) (j models.Judged) {
	byKey := make(map[string][]history.Op)
	for _, o := range ops {
		if in, ok := o.Input.(Op); ok && in.Request.Resource == counted && o.Outcome != history.Failed {
			byKey[in.Request.Client] = append(byKey[in.Request.Client], o)
		}
	}

	for key, ops := range byKey {
		j.Violations = append(j.Violations, checkCounter(key, ops)...)
	}

	slices.SortFunc(j.Violations, func(a, b models.Violation) int { return cmp.Compare(a.Detail, b.Detail) })
	j.Looked = map[string]int{"counters compared with the requests of their clients": len(byKey)}
	return j
}

// answer is a count that a caller got.
type answer struct {
	asked, told time.Duration
	count       uint64
}

func checkCounter(key string, ops []history.Op) (violations []models.Violation) {
	var begun, acknowledged []time.Duration // of writes
	var answers []answer
	counts := make(map[uint64]bool) // of writes
	for _, o := range ops {
		writes := o.Input.(Op).Kind == KindCheck
		if writes {
			begun = append(begun, o.Call)
		}
		if o.Outcome != history.Definite {
			continue
		}

		d := o.Output.(limits.Decision)
		if len(d.Limits) != 1 {
			violations = append(violations, models.Violationf(models.BrokenSum, "%s: asked at %v: the response has %d limits, want 1", key, o.Call, len(d.Limits)))
			continue
		}

		a := answer{o.Call, o.Return, uint64(d.Limits[0].Used)}
		answers = append(answers, a)

		if writes {
			acknowledged = append(acknowledged, o.Return)
			if counts[a.count] {
				violations = append(violations, models.Violationf(models.BrokenSum, "%s: two writes got count %d", key, a.count))
			}
			counts[a.count] = true
		}
	}

	slices.Sort(begun)
	slices.Sort(acknowledged)

	before := func(times []time.Duration, t time.Duration) uint64 {
		n, _ := slices.BinarySearch(times, t)
		return uint64(n)
	}

	slices.SortFunc(answers, func(a, b answer) int { return cmp.Compare(a.asked, b.asked) })
	told := slices.Clone(answers)
	slices.SortFunc(told, func(a, b answer) int { return cmp.Compare(a.told, b.told) })

	var seen uint64 // largest count in a response before this request
	for _, a := range answers {
		for len(told) > 0 && told[0].told < a.asked {
			seen = max(seen, told[0].count)
			told = told[1:]
		}

		least, most := max(before(acknowledged, a.asked), seen), before(begun, a.told)
		if a.count < least || a.count > most {
			violations = append(violations, models.Violationf(models.BrokenSum, "%s: sent at %v and returned at %v: got %d, want at least %d and at most %d",
				key, a.asked, a.told, a.count, least, most))
		}
	}

	return violations
}
