package limits

import (
	"cmp"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// checkCounters verifies the used-token counts in all responses for resourceCounted, using only the client history.
// A count must include all writes
// that were acknowledged before the request, and none that began after the response.
// Counts must never decrease, and no two writes may get the same count.
func checkCounters(ops []history.Op) (j models.CheckResult) {
	byKey := make(map[string][]history.Op)
	for _, o := range ops {
		if in, ok := o.Input.(Op); ok && in.Request.Resource == resourceCounted && o.Outcome != history.Failed {
			byKey[in.Request.Client] = append(byKey[in.Request.Client], o)
		}
	}

	for key, ops := range byKey {
		j.Violations = append(j.Violations, checkCounter(key, ops)...)
	}

	slices.SortFunc(j.Violations, func(a, b models.Violation) int { return cmp.Compare(a.Detail, b.Detail) })
	j.Examined = map[string]int{"counters compared with the requests of their clients": len(byKey)}
	return j
}

// observedCount is the count in one response, with the times of the call and its return.
type observedCount struct {
	calledAt, returnedAt time.Duration
	count                uint64
	isWrite              bool
}

func checkCounter(key string, ops []history.Op) (violations []models.Violation) {
	var writeStarts, writeAcks []time.Duration
	var observed []observedCount
	counts := make(map[uint64]bool) // counts that were returned to writes
	for _, o := range ops {
		isWrite := o.Input.(Op).Kind == KindCheck
		if isWrite {
			writeStarts = append(writeStarts, o.Call)
		}
		if o.Outcome != history.Definite {
			continue
		}

		d := o.Output.(limits.Decision)
		if len(d.Limits) != 1 {
			violations = append(violations, models.Violationf(models.KindSum, "%s: asked at %v: the response has %d limits, want 1", key, o.Call, len(d.Limits)))
			continue
		}

		a := observedCount{o.Call, o.Return, uint64(d.Limits[0].Used), isWrite}
		observed = append(observed, a)

		if isWrite {
			writeAcks = append(writeAcks, o.Return)
			if counts[a.count] {
				violations = append(violations, models.Violationf(models.KindSum, "%s: two writes got count %d", key, a.count))
			}
			counts[a.count] = true
		}
	}

	slices.Sort(writeStarts)
	slices.Sort(writeAcks)

	countBefore := func(times []time.Duration, t time.Duration) uint64 {
		n, _ := slices.BinarySearch(times, t)
		return uint64(n)
	}

	slices.SortFunc(observed, func(a, b observedCount) int { return cmp.Compare(a.calledAt, b.calledAt) })
	byReturn := slices.Clone(observed)
	slices.SortFunc(byReturn, func(a, b observedCount) int { return cmp.Compare(a.returnedAt, b.returnedAt) })

	var seen uint64 // the largest count that any response returned before this call began
	for _, a := range observed {
		for len(byReturn) > 0 && byReturn[0].returnedAt < a.calledAt {
			seen = max(seen, byReturn[0].count)
			byReturn = byReturn[1:]
		}

		lower := max(countBefore(writeAcks, a.calledAt), seen)
		if a.isWrite {
			lower++ // its count includes the write itself
		}

		upper := countBefore(writeStarts, a.returnedAt)
		if a.count < lower || a.count > upper {
			violations = append(violations, models.Violationf(models.KindSum, "%s: sent at %v and returned at %v: got %d, want at least %d and at most %d",
				key, a.calledAt, a.returnedAt, a.count, lower, upper))
		}
	}

	return violations
}
