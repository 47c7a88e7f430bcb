package limits

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// admissions are all tokens that one counter granted under one set of rules. They are checked only against the promise
// of these rules, which must hold in every interval, however the responses came about.
type admissions struct {
	rules limits.Params
	all   []admission
	at    map[uint64]int // index in all, by the id of the hold or command
}

// admission is n tokens, each used at some moment in [from, to]. They count in every interval that overlaps [from, to].
//
// If the moment of use is not known exactly, from is the latest possible moment and to the earliest. Then the tokens
// count only in intervals that contain both.
type admission struct {
	from, to fsm.Time
	n        int64
}

func newAdmissions(rules limits.Params) *admissions {
	return &admissions{rules: rules, at: make(map[uint64]int)}
}

// known returns the admissions whose moment of use is known exactly. The others can hide a violation: from an interval
// that lies between to and from, check subtracts tokens that it never added.
func (a *admissions) known() *admissions {
	some := newAdmissions(a.rules)
	for _, x := range a.all {
		if x.from <= x.to {
			some.all = append(some.all, x)
		}
	}
	return some
}

func (a *admissions) add(id uint64, n int64, from, to fsm.Time) {
	a.at[id] = len(a.all)
	if a.rules.Algorithm == limits.Concurrency {
		to = from + fsm.Time(a.rules.Window) - 1 // in use all that time
	}
	a.all = append(a.all, admission{from, to, n})
}

// reserve adds tokens that come back if they are not settled. They count as used when they are settled, slots at once.
func (a *admissions) reserve(id uint64, n int64, now fsm.Time) {
	if a.rules.Algorithm != limits.Concurrency {
		n = 0
	}
	a.add(id, n, now, now)
}

// settle records how many of the reserved tokens were used. Slots are free from now on.
func (a *admissions) settle(id uint64, n int64, now fsm.Time) {
	if a == nil {
		return
	}

	i, ok := a.at[id]
	switch {
	case !ok: // granted under rules that have changed since
	case a.rules.Algorithm == limits.Concurrency:
		a.all[i].to = min(a.all[i].to, now-1)
	default:
		a.all[i].n = n
	}
}

// giveBack records that unused tokens of a lease were returned. The others count as used by now.
func (a *admissions) giveBack(id uint64, unused int64, now fsm.Time) {
	if i, ok := a.at[id]; ok {
		one := &a.all[i]
		one.n = max(one.n-unused, 0)
		one.to = min(one.to, now)
	}
}

// check returns an error for an interval in which more tokens were used than the rules promise.
func (a *admissions) check() error {
	switch a.rules.Algorithm {
	case limits.TokenBucket, limits.LeakyBucket:
		return a.checkRate(int64(a.rules.Burst))
	case limits.SlidingWindow:
		return a.checkRate(int64(a.rules.Rate) + 1) // it rounds down
	case limits.SlidingLog:
		return a.checkWindows()
	case limits.FixedWindow:
		return a.checkFixed()
	case limits.Concurrency:
		return a.checkSlots()
	}
	return nil
}

// used sums up the tokens whose time is before a moment. The field time returns the time of an admission.
type used struct {
	sorted []admission
	time   func(admission) fsm.Time
	next   int
	sum    int64
}

func (a *admissions) by(time func(admission) fsm.Time) *used {
	return &used{sorted: slices.SortedFunc(slices.Values(a.all), func(x, y admission) int { return cmp.Compare(time(x), time(y)) }), time: time}
}

func from(x admission) fsm.Time { return x.from }
func to(x admission) fsm.Time   { return x.to }

// before returns the sum of the tokens whose time is before t. t must not decrease from call to call.
func (u *used) before(t fsm.Time) int64 {
	for u.next < len(u.sorted) && u.time(u.sorted[u.next]) < t {
		u.sum += u.sorted[u.next].n
		u.next++
	}
	return u.sum
}

// checkRate checks the promise
//
//	tokens in [x, y] ≤ burst + rate·(y-x)
//
// for all x ≤ y. The tokens that may have been used in [x, y] are F(y) - T(x): F(y) sums up those with from ≤ y, and T(x)
// those with to < x. So F(y) - rate·y must not exceed T(x) - rate·x by more than burst. It is enough to look at moments y at
// which F grows, and at moments x right after which T grows.
func (a *admissions) checkRate(burst int64) error {
	if len(a.all) == 0 {
		return nil
	}

	window := a.rules.Window
	rate := int64(a.rules.Rate)
	starts := a.by(from)
	ended := a.by(to)
	ends := ended.sorted
	begin := min(starts.sorted[0].from, ends[0].to) // subtracted from all times, so that products do not overflow

	// The x that allows the least so far. x may be the end of an admission, because its tokens still count at that
	// moment.
	worst := int64(math.MaxInt64)
	at := begin
	consider := func(x fsm.Time) {
		if w := ended.before(x)*window - rate*int64(x-begin); w < worst {
			worst = w
			at = x
		}
	}

	i := 0
	for _, last := range starts.sorted {
		y := last.from
		for ; i < len(ends) && ends[i].to <= y; i++ {
			consider(ends[i].to)
		}

		consider(y) // an interval of one moment
		if starts.before(y+1)*window-rate*int64(y-begin) > burst*window+worst {
			return fmt.Errorf("over-admission between %d and %d: more than a burst of %d and %d per %d ms", at, y, burst, rate, window)
		}
	}

	return nil
}

// checkWindows checks that no window, wherever it begins, has more than rate tokens.
func (a *admissions) checkWindows() error {
	starts := a.by(from)
	ended := a.by(to)
	for _, x := range starts.sorted {
		y := x.from
		begin := y - fsm.Time(a.rules.Window) + 1
		if n := starts.before(y+1) - ended.before(begin); n > int64(a.rules.Rate) {
			return fmt.Errorf("over-admission between %d and %d: %d tokens, at most %d per %d ms", begin, y, n, a.rules.Rate, a.rules.Window)
		}
	}
	return nil
}

// checkFixed checks that each fixed window has at most rate tokens. Leases end with their window.
func (a *admissions) checkFixed() error {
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

// checkSlots checks that at most rate slots are in use at any time.
func (a *admissions) checkSlots() error {
	starts := a.by(from)
	ended := a.by(to)
	for _, x := range starts.sorted {
		if n := starts.before(x.from+1) - ended.before(x.from); n > int64(a.rules.Rate) {
			return fmt.Errorf("%d slots are in use at %d, at most %d", n, x.from, a.rules.Rate)
		}
	}
	return nil
}
