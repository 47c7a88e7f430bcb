package sim

import (
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// maxWait is how long an operation may wait while at most one server has a fault. It allows for servers to recover from
// earlier faults, for an election or two, and for clients to discover the new leader.
const maxWait = 20 * time.Second

// judgeService checks availability. While at most one server has a fault, no operation may wait longer than maxWait, and
// none may fail unless there was a worse fault in the preceding maxWait. It also returns the longest such wait.
func judgeService(ops []history.Op, begin time.Time, spans []span, mayFail func(*history.Op) bool) (longest time.Duration, violations []check.Violation) {
	var storms [][2]time.Duration // times in which more than one server may have a fault
	for i, a := range spans {
		if !a.few {
			storms = append(storms, [2]time.Duration{a.begin.Sub(begin), a.end.Sub(begin)})
		}

		for _, b := range spans[:i] {
			from := later(a.begin, b.begin)
			to := earlier(a.end, b.end)
			if from.Before(to) {
				storms = append(storms, [2]time.Duration{from.Sub(begin), to.Sub(begin)})
			}
		}
	}

	slices.SortFunc(storms, func(a, b [2]time.Duration) int { return int(a[0] - b[0]) })
	for i := range ops {
		op := &ops[i]
		end := op.Ended
		if end == 0 {
			end = op.Return
		}

		calm := time.Duration(0)
		at := op.Call
		peace := true
		for _, s := range storms {
			if s[0] < end {
				calm = max(calm, s[0]-at)
				at = max(at, s[1])
				peace = peace && s[1]+maxWait < op.Call
			}
		}

		if peace && op.Outcome != history.Definite && end-op.Call > maxShortTimeout && !mayFail(op) {
			violations = append(violations, check.Violation{
				Kind: check.KindService, Op: op, Detail: "it did not succeed although at most one server had a fault: " + op.Error,
			})
		}

		calm = max(calm, end-at)
		longest = max(longest, calm)

		if calm > maxWait {
			violations = append(violations, check.Violation{
				Kind: check.KindService, Op: op, Detail: "it waited for " + calm.String() + " although at most one server had a fault",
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
