package sim

import (
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// maxWait is how long an operation may wait while at most one server has a fault. It leaves time for servers to recover from
// earlier faults, for an election or two, and for clients to discover the new leader.
const maxWait = 20 * time.Second

// checkAvailability returns the availability violations. While at most one server has a fault, no operation may wait longer than
// maxWait. An operation may fail only during a multi-server outage or within maxWait after one. longest is the longest time that an
// operation waited outside such outages.
func checkAvailability(ops []history.Op, begin time.Time, spans []span, mayFail func(*history.Op) bool) (longest time.Duration, violations []check.Violation) {
	var outages [][2]time.Duration // periods in which more than one server may have had a fault
	for i, a := range spans {
		if !a.singleServer {
			outages = append(outages, [2]time.Duration{a.begin.Sub(begin), a.end.Sub(begin)})
		}

		for _, b := range spans[:i] {
			from := later(a.begin, b.begin)
			to := earlier(a.end, b.end)
			if from.Before(to) {
				outages = append(outages, [2]time.Duration{from.Sub(begin), to.Sub(begin)})
			}
		}
	}

	slices.SortFunc(outages, func(a, b [2]time.Duration) int { return int(a[0] - b[0]) })
	for i := range ops {
		op := &ops[i]
		end := op.Ended
		if end == 0 {
			end = op.Return
		}

		// Find the longest part of the operation that overlaps no outage.
		waited := time.Duration(0)
		at := op.Call
		mustSucceed := true
		for _, s := range outages {
			if s[0] < end {
				waited = max(waited, s[0]-at)
				at = max(at, s[1])
				mustSucceed = mustSucceed && s[1]+maxWait < op.Call
			}
		}

		if mustSucceed && op.Outcome != history.Definite && end-op.Call > maxShortTimeout && !mayFail(op) {
			violations = append(violations, check.Violation{
				Kind: check.KindAvailability, Op: op, Detail: "it did not succeed although at most one server had a fault: " + op.Error,
			})
		}

		waited = max(waited, end-at)
		longest = max(longest, waited)

		if waited > maxWait {
			violations = append(violations, check.Violation{
				Kind: check.KindAvailability, Op: op, Detail: "it waited for " + waited.String() + " although at most one server had a fault",
			})
		}
	}

	return longest, violations
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func earlier(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}
