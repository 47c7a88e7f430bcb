package limits

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// admissions records all tokens that one rate-limit counter granted under one set of rules (limit parameters). Its check
// method verifies the algorithm's rate guarantee over every interval, independently of how the individual decisions
// were computed.
type admissions struct {
	rules     limits.Params
	all       []admission
	indexByID map[uint64]int // index in all, by the id of the hold or command
}

// admission is n tokens, each used at some time in [from, to]. They count in every interval that overlaps [from, to].
//
// If the test could not observe the time of use exactly, the bounds are swapped: from is the latest possible time and to
// the earliest. The tokens then count only in intervals that contain both, which avoids false positives.
type admission struct {
	from, to fsm.Time
	n        int64
}

func newAdmissions(rules limits.Params) *admissions {
	return &admissions{rules: rules, indexByID: make(map[uint64]int)}
}

// withExactTimes returns the admissions whose bounds are not swapped. Swapped bounds can hide a violation: for an interval
// between to and from, check subtracts tokens that it never added.
func (a *admissions) withExactTimes() *admissions {
	exact := newAdmissions(a.rules)
	for _, x := range a.all {
		if x.from <= x.to {
			exact.all = append(exact.all, x)
		}
	}
	return exact
}

// add records n tokens under the id of a hold or command.
func (a *admissions) add(id uint64, n int64, from, to fsm.Time) {
	a.indexByID[id] = len(a.all)
	if a.rules.Algorithm == limits.Concurrency {
		to = from + fsm.Time(a.rules.Window) - 1 // a concurrency slot is in use until it is released or expires
	}
	a.all = append(a.all, admission{from, to, n})
}

// reserve records a reservation. Its tokens count only after it is settled, because an unsettled reservation is refunded.
// Concurrency slots count immediately.
func (a *admissions) reserve(id uint64, n int64, now fsm.Time) {
	if a.rules.Algorithm != limits.Concurrency {
		n = 0
	}
	a.add(id, n, now, now)
}

// settle records how many of the reserved tokens were used. For a concurrency limit, it frees the slots.
func (a *admissions) settle(id uint64, n int64, now fsm.Time) {
	if a == nil {
		return
	}

	i, ok := a.indexByID[id]
	switch {
	case !ok: // granted under rules that have changed since
	case a.rules.Algorithm == limits.Concurrency:
		a.all[i].to = min(a.all[i].to, now-1)
	default:
		a.all[i].n = n
	}
}

// returnUnused records that unused tokens of a lease were returned. The rest were used no later than now.
func (a *admissions) returnUnused(id uint64, unused int64, now fsm.Time) {
	if i, ok := a.indexByID[id]; ok {
		lease := &a.all[i]
		lease.n = max(lease.n-unused, 0)
		lease.to = min(lease.to, now)
	}
}

// check returns an error for an interval in which more tokens were used than the rules allow.
func (a *admissions) check() error {
	switch a.rules.Algorithm {
	case limits.TokenBucket, limits.LeakyBucket:
		return a.checkRate(int64(a.rules.Burst))
	case limits.SlidingWindow:
		return a.checkRate(int64(a.rules.Rate) + 1) // +1 because the algorithm rounds the previous window's weighted count down
	case limits.SlidingLog:
		return a.checkSlidingLog()
	case limits.FixedWindow:
		return a.checkFixedWindows()
	case limits.Concurrency:
		return a.checkConcurrency()
	}
	return nil
}

// prefixSum incrementally sums the tokens of admissions in order of time.
type prefixSum struct {
	sorted []admission
	time   func(admission) fsm.Time // the sort key: admissionStart or admissionEnd
	next   int                      // index of the first admission that is not yet in sum
	sum    int64
}

func (a *admissions) prefixSumBy(time func(admission) fsm.Time) *prefixSum {
	return &prefixSum{sorted: slices.SortedFunc(slices.Values(a.all), func(x, y admission) int { return cmp.Compare(time(x), time(y)) }), time: time}
}

func admissionStart(x admission) fsm.Time { return x.from }
func admissionEnd(x admission) fsm.Time   { return x.to }

// before returns the sum of the tokens whose time is before t. t must not decrease from call to call.
func (u *prefixSum) before(t fsm.Time) int64 {
	for u.next < len(u.sorted) && u.time(u.sorted[u.next]) < t {
		u.sum += u.sorted[u.next].n
		u.next++
	}
	return u.sum
}

// checkRate checks the guarantee
//
//	tokens in [x, y] ≤ burst + rate·(y-x)
//
// for all x ≤ y. The tokens that may have been used in [x, y] are F(y) - T(x): F(y) sums up those with from ≤ y, and T(x)
// those with to < x. So F(y) - rate·y must not exceed T(x) - rate·x by more than burst. It is enough to test each y at
// which an admission starts, and each x at which one ends.
func (a *admissions) checkRate(burst int64) error {
	if len(a.all) == 0 {
		return nil
	}

	window := a.rules.Window
	rate := int64(a.rules.Rate)
	starts := a.prefixSumBy(admissionStart)
	ended := a.prefixSumBy(admissionEnd)
	ends := ended.sorted
	begin := min(starts.sorted[0].from, ends[0].to) // subtracted from all times, so that products do not overflow

	// Track the minimum of T(x) - rate·x so far, and the x at which it occurs. x may be the end of an admission, because
	// its tokens still count at that time. All terms are multiplied by the window to stay in integers.
	minimum := int64(math.MaxInt64)
	minimumAt := begin
	consider := func(x fsm.Time) {
		if w := ended.before(x)*window - rate*int64(x-begin); w < minimum {
			minimum = w
			minimumAt = x
		}
	}

	i := 0
	for _, last := range starts.sorted {
		y := last.from
		for ; i < len(ends) && ends[i].to <= y; i++ {
			consider(ends[i].to)
		}

		consider(y) // the interval [y, y]
		if starts.before(y+1)*window-rate*int64(y-begin) > burst*window+minimum {
			return fmt.Errorf("over-admission between %d and %d: more than a burst of %d and %d per %d ms", minimumAt, y, burst, rate, window)
		}
	}

	return nil
}

// checkSlidingLog checks that no window, wherever it begins, has more than rate tokens.
func (a *admissions) checkSlidingLog() error {
	starts := a.prefixSumBy(admissionStart)
	ended := a.prefixSumBy(admissionEnd)
	for _, x := range starts.sorted {
		y := x.from
		begin := y - fsm.Time(a.rules.Window) + 1
		if n := starts.before(y+1) - ended.before(begin); n > int64(a.rules.Rate) {
			return fmt.Errorf("over-admission between %d and %d: %d tokens, at most %d per %d ms", begin, y, n, a.rules.Rate, a.rules.Window)
		}
	}
	return nil
}

// checkFixedWindows checks that each fixed window has at most rate tokens. A lease must expire by the end of the window that granted it.
func (a *admissions) checkFixedWindows() error {
	sums := make(map[fsm.Time]int64)
	for _, x := range a.all {
		start, end := calendarWindow(a.rules.Calendar, x.from, a.rules.Window)
		if x.to >= end {
			return fmt.Errorf("%d tokens of the window from %d to %d could be used at %d", x.n, start, end, x.to)
		}
		if x.to < start {
			continue // the tokens may have been used in the previous window
		}
		if sums[start] += x.n; sums[start] > int64(a.rules.Rate) {
			return fmt.Errorf("over-admission in the window from %d: %d tokens, at most %d", start, sums[start], a.rules.Rate)
		}
	}

	return nil
}

// checkConcurrency checks that at most rate concurrency slots are in use at any time.
func (a *admissions) checkConcurrency() error {
	starts := a.prefixSumBy(admissionStart)
	ended := a.prefixSumBy(admissionEnd)
	for _, x := range starts.sorted {
		if n := starts.before(x.from+1) - ended.before(x.from); n > int64(a.rules.Rate) {
			return fmt.Errorf("%d slots are in use at %d, at most %d", n, x.from, a.rules.Rate)
		}
	}
	return nil
}
