package limits

import (
	"cmp"
	"math/big"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// meter is one counter, written after the definitions of the algorithms.
type meter struct {
	rules limits.Params // of the last command; its Algorithm is 0 after a reset

	// Buckets: tokens left (token bucket) or tokens ahead of the schedule (leaky bucket), multiplied by the window.
	level  int64
	filled fsm.Time
	// forgiven is what was used beyond a burst that has been reduced, multiplied by the window. It counts again if the
	// burst grows.
	forgiven int64
	// Windows: the current one, and the tokens used in it and in the previous one.
	start, end   fsm.Time
	before, used int64
	// owed is what was charged beyond the rate of a window. Each later window takes over what it has room for. The log takes
	// over the rate once in each window, next at due.
	owed int64
	due  fsm.Time
	// oldRules means that the last command with rules was from below fsm.RulesLevel: there are no debts, and a sliding window
	// rounds up.
	oldRules bool
	// hadHolds means that the last command with rules has left holds. Only then can a settlement advance the meter.
	hadHolds bool
	// The sliding log.
	uses []use

	holds  []hold   // sorted by their ends
	stored bool     // the shard stores the meter
	gone   fsm.Time // when the meter is the same as a new one
}

type use struct {
	at fsm.Time
	n  int64
}

type holdKind int

const (
	reservation holdKind = iota // its tokens come back when it ends
	loan                        // its tokens are used up when it ends
	slot                        // in use until it ends
	overdue                     // a reservation that has ended but can still be charged
)

// lateCharge is how long a reservation can be charged after its end, in milliseconds. mostOverdue is how many such
// reservations a meter remembers.
const (
	lateCharge  = 3600_000
	mostOverdue = 100
)

type hold struct {
	kind  holdKind
	id    uint64
	n     int64
	at    fsm.Time // when its tokens count as used
	until fsm.Time
}

// endsBy reports whether a settlement ends the hold. A reservation can be charged for a while after its end.
func (h hold) endsBy(mode limits.SettleMode, now fsm.Time) bool {
	switch {
	case mode != limits.Charge:
		return h.kind != overdue && h.until > now
	case h.kind == reservation:
		return h.until+lateCharge > now
	}
	return h.until > now
}

// backBy returns how many reserved or lent tokens may have come back by a moment.
func (m *meter) backBy(at fsm.Time) (n int64) {
	for _, h := range m.holds {
		if h.kind != slot && h.until <= at {
			n += h.n
		}
	}
	return n
}

func (m *meter) clone() *meter {
	c := *m
	c.uses, c.holds = slices.Clone(m.uses), slices.Clone(m.holds)
	return &c
}

func (m *meter) find(id uint64, lent bool) int {
	return slices.IndexFunc(m.holds, func(h hold) bool { return h.id == id && (h.kind == loan) == lent })
}

func (m *meter) hold(h hold) {
	m.holds = append(m.holds, h)
	slices.SortStableFunc(m.holds, func(a, b hold) int { return int(a.until - b.until) })
}

func (m *meter) drop(i int) { m.holds = slices.Delete(m.holds, i, i+1) }

// out returns how many reserved or lent tokens may still be used or returned.
func (m *meter) out() (n int64) {
	for _, h := range m.holds {
		if h.kind != slot {
			n += h.n
		}
	}
	return n
}

// bring advances the meter to now, under the given rules. Holds that end before now are ended in order.
func (m *meter) bring(rules limits.Params, now fsm.Time) {
	var spent int64
	if m.rules.Algorithm != rules.Algorithm {
		if rules.Algorithm != limits.Concurrency {
			spent = m.spent(now)
		}
		m.restart(rules.Algorithm)
		m.takeHoldsOver(rules, now)
	}

	for len(m.holds) > 0 && m.holds[0].until <= now {
		h := m.holds[0]
		m.fill(rules, h.until, m.out())
		m.finish(0)
	}

	m.fill(rules, now, m.out())
	if spent > 0 {
		m.use(now, min(spent, max(m.free(now), 0)))
	}
}

// finish ends hold i. A reservation can still be charged later.
func (m *meter) finish(i int) {
	h := m.holds[i]
	m.drop(i)
	if h.kind != loan {
		m.back(h.at, h.n)
	}
	if h.kind != reservation {
		return
	}

	m.hold(hold{kind: overdue, id: h.id, at: h.at, until: h.until + lateCharge})
	m.gone = max(m.gone, h.until+lateCharge)

	late := 0
	for _, h := range m.holds {
		if h.kind == overdue {
			late++
		}
	}

	if late > mostOverdue {
		m.drop(slices.IndexFunc(m.holds, func(h hold) bool { return h.kind == overdue }))
	}
}

// spent returns how many tokens were used under the current rules, for a change to another algorithm.
func (m *meter) spent(now fsm.Time) int64 {
	if m.rules.Window == 0 || m.rules.Algorithm == limits.Concurrency || (m.rules.Algorithm == limits.FixedWindow && now >= m.gone) {
		return 0
	}

	if m.owed > 0 {
		if now >= m.gone {
			return 0
		}
		return limits.MaxRate
	}

	n := m.used
	if m.rules.Algorithm != limits.FixedWindow {
		old := m.clone()
		old.fill(m.rules, now, 0)
		n = old.capacity() - old.freeRounded(now, true)
	}
	return max(n-m.out(), 0)
}

// restart forgets everything except leases, and reservations if they outlast the change. A meter without a window in
// its rules has not counted anything yet.
func (m *meter) restart(a limits.Algorithm) {
	keeps := m.keepsReservations(a)
	held := slices.DeleteFunc(m.holds, func(h hold) bool { return h.kind == slot || (h.kind != loan && !keeps) })
	*m = meter{rules: limits.Params{Algorithm: a}, stored: m.stored, gone: m.gone, holds: held, oldRules: m.oldRules}
}

// keepsReservations reports whether reservations outlast a change to algorithm a. They do not outlast a reset, nor a
// change from or to slots.
func (m *meter) keepsReservations(a limits.Algorithm) bool {
	slots := m.rules.Algorithm == limits.Concurrency || a == limits.Concurrency
	return m.rules.Algorithm == a || (a != 0 && !slots)
}

// takeHoldsOver counts leased and reserved tokens in a meter that was restarted, including holds that have ended since.
func (m *meter) takeHoldsOver(rules limits.Params, now fsm.Time) {
	if rules.Algorithm == limits.Concurrency {
		m.holds = nil // slots cannot be leased
	}
	if len(m.holds) == 0 {
		return
	}

	now = min(now, m.holds[0].until)
	m.fill(rules, now, 0)

	for i := range m.holds {
		h := &m.holds[i]
		switch h.kind {
		case loan:
			_, h.at = m.lend(now, h.until)
		case reservation:
			h.at = now
		}
		m.use(h.at, min(h.n, max(m.free(now), 0)))
	}
}

// endReservations ends reservations that are over, without the rules.
func (m *meter) endReservations(now fsm.Time) {
	for i := 0; i < len(m.holds); {
		h := m.holds[i]
		if h.kind == loan || h.until > now {
			i++
			continue
		}
		m.finish(i)
	}
}

// fill advances the time. Reserved and lent tokens reduce the level up to which a bucket fills.
func (m *meter) fill(rules limits.Params, now fsm.Time, out int64) {
	if before := m.rules; before.Algorithm.Bursts() && before.Window != 0 && before != rules {
		m.fill(before, now, out)
		m.moveBucket(rules)
	}

	old := m.rules.Window
	m.rules = rules
	window := rules.Window
	rate := int64(rules.Rate)
	passed := max(int64(now-m.filled), 0)

	if rules.Algorithm.Bursts() {
		out = min(out, int64(rules.Burst)) // a larger burst may have allowed more
		m.forgiven = max(m.forgiven-min(passed, m.forgiven/rate+1)*rate, 0)
	}

	switch rules.Algorithm {
	case limits.TokenBucket:
		full := (int64(rules.Burst) - out) * window
		if old == 0 {
			m.level = full
		}

		if m.level >= full || passed > (full-m.level)/rate {
			m.level = full
		} else {
			m.level += passed * rate
		}
		m.filled = now
	case limits.LeakyBucket:
		least := out * window
		if old == 0 {
			m.level = least
		}

		if m.level <= least || passed > (m.level-least)/rate {
			m.level = least
		} else {
			m.level -= passed * rate
		}
		m.filled = now
	case limits.FixedWindow:
		start, end := calendarWindow(rules.Calendar, now, window)
		for m.start < start && m.owed > 0 {
			_, m.start = calendarWindow(rules.Calendar, m.start, window)
			m.used = m.pay(rate)
		}

		if m.start < start {
			m.used = 0
		}

		m.start = start
		m.end = end
		m.used += m.pay(rate - m.used)
	case limits.SlidingWindow:
		start, _ := calendarWindow(limits.None, now, window)
		for old == window && m.start < start && m.owed > 0 {
			m.start, m.before, m.used = m.start+fsm.Time(window), m.used, m.pay(rate)
		}

		switch {
		case old != window:
			m.before, m.used = 0, m.before+m.used
		case start == m.start+fsm.Time(window):
			m.before = m.used
			m.used = 0
		case start > m.start:
			m.before = 0
			m.used = 0
		}

		m.start = start
		m.used += m.pay(rate - m.used)
	case limits.SlidingLog:
		for ; m.owed > 0 && m.due <= now; m.due += fsm.Time(window) {
			m.uses = append(m.uses, use{m.due, m.pay(rate)})
		}
		m.uses = slices.DeleteFunc(m.uses, func(u use) bool { return u.at+fsm.Time(window) <= now })
	}
}

// moveBucket applies other rules to a bucket. Used tokens stay used, but a change never creates a debt: what a smaller
// burst forgives counts again under a larger one.
func (m *meter) moveBucket(rules limits.Params) {
	old := m.rules
	full := int64(rules.Burst) * rules.Window
	before := int64(old.Burst) * rules.Window
	m.forgiven = scale(m.forgiven, rules.Window, old.Window, false)
	var used int64

	if old.Algorithm == limits.TokenBucket {
		used = before - scale(m.level, rules.Window, old.Window, false)
	} else {
		used = scale(m.level, rules.Window, old.Window, true)
	}

	counts := used
	if full > before {
		counts += min(m.forgiven, full-before)
	} else if used > full {
		counts = full + max(used-before, 0)
	}

	m.forgiven += used - counts
	m.level = counts
	if old.Algorithm == limits.TokenBucket {
		m.level = full - counts
	}

	m.rules = rules
}

// scale converts a count from the old window to another one.
func scale(n int64, window, old fsm.Millis, up bool) int64 {
	if n >= 0 && n < 1<<31 && window < 1<<31 { // avoids big.Int nearly always
		if up {
			return (n*window + old - 1) / old
		}
		return n * window / old
	}

	x := new(big.Int).Mul(big.NewInt(n), big.NewInt(window))
	if up {
		x.Add(x, big.NewInt(old-1))
	}
	return floor(x, big.NewInt(old))
}

// flowed returns the number of whole tokens after some time at a rate, starting from level.
func flowed(level int64, passed fsm.Time, rate int64, window fsm.Millis) int64 {
	if passed < 1<<31 && level >= 0 && level < 1<<61 { // avoids big.Int nearly always; rates are below 2^30
		return (level + int64(passed)*rate) / window
	}
	x := new(big.Int).Mul(big.NewInt(int64(passed)), big.NewInt(rate))
	return floor(x.Add(x, big.NewInt(level)), big.NewInt(window))
}

func floor(a, b *big.Int) int64 {
	q, r := new(big.Int).QuoRem(a, b, new(big.Int))
	if r.Sign() < 0 {
		q.Sub(q, big.NewInt(1))
	}
	return q.Int64()
}

// use counts n tokens as used at a moment, which is in the future for a lease.
func (m *meter) use(at fsm.Time, n int64) {
	switch m.rules.Algorithm {
	case limits.TokenBucket:
		m.level -= n * m.rules.Window
	case limits.LeakyBucket:
		m.level += n * m.rules.Window
	case limits.FixedWindow:
		if at >= m.start {
			m.used += n
		}
	case limits.SlidingWindow:
		if at >= m.start {
			m.used += n
		} else if at >= m.start-fsm.Time(m.rules.Window) {
			m.before += n
		}
	case limits.SlidingLog:
		if n > 0 {
			m.uses = append(m.uses, use{at, n})
		}
	}
}

// back undoes use.
func (m *meter) back(at fsm.Time, n int64) {
	switch m.rules.Algorithm {
	case limits.TokenBucket:
		m.level += n * m.rules.Window
	case limits.LeakyBucket:
		m.level = max(m.level-n*m.rules.Window, 0)
	case limits.FixedWindow:
		if at >= m.start {
			m.used = max(m.used-(n-m.pay(n)), 0)
		}
	case limits.SlidingWindow:
		if at >= m.start {
			m.used = max(m.used-(n-m.pay(n)), 0)
		} else if at >= m.start-fsm.Time(m.rules.Window) {
			m.before = max(m.before-n, 0)
		}
	case limits.SlidingLog:
		for i := range m.uses {
			if u := &m.uses[i]; u.at == at && n > 0 {
				part := min(n, u.n)
				u.n -= part
				n -= part
			}
		}
	}
}

// credit returns n tokens that count as used, the latest first.
func (m *meter) credit(n int64) {
	n -= m.pay(n)
	switch m.rules.Algorithm {
	case limits.TokenBucket, limits.LeakyBucket:
		m.back(0, n)
	case limits.FixedWindow:
		m.used = max(m.used-n, 0)
	case limits.SlidingWindow:
		part := min(n, m.used)
		m.used -= part
		m.before = max(m.before-(n-part), 0)
	case limits.SlidingLog:
		slices.SortStableFunc(m.uses, func(a, b use) int { return cmp.Compare(a.at, b.at) })
		for i := range slices.Backward(m.uses) {
			part := min(n, m.uses[i].n)
			m.uses[i].n -= part
			n -= part
		}
	}
}

func (m *meter) capacity() int64 {
	if a := m.rules.Algorithm; a == limits.TokenBucket || a == limits.LeakyBucket {
		return int64(m.rules.Burst)
	}
	return int64(m.rules.Rate)
}

// free returns how many tokens are free at a moment if nothing happens until then. The moment must not be before the
// last fill.
func (m *meter) free(at fsm.Time) int64 { return m.freeRounded(at, m.oldRules) }

// freeRounded is free with a choice of whether a part of a token from the previous sliding window counts.
func (m *meter) freeRounded(at fsm.Time, up bool) int64 {
	if m.owed > 0 {
		m = m.clone()
		m.fill(m.rules, at, 0)
	}

	window, rate, free := m.rules.Window, int64(m.rules.Rate), m.capacity()-m.owed
	switch m.rules.Algorithm {
	case limits.TokenBucket:
		return min(flowed(m.level, at-m.filled, rate, window), free)
	case limits.LeakyBucket:
		return min(flowed(free*window-m.level, at-m.filled, rate, window), free)
	case limits.FixedWindow:
		if at < m.end {
			free -= m.used
		}
	case limits.SlidingWindow:
		before := m.before
		used := m.used

		start := m.start
		if at >= start+fsm.Time(window) {
			before = used
			used = 0
			start += fsm.Time(window)
		}

		if left := window - int64(at-start); left > 0 {
			free -= used + scale(before, left, window, up)
		}
	case limits.SlidingLog:
		for _, u := range m.uses {
			if u.at+fsm.Time(window) > at {
				free -= u.n
			}
		}
	case limits.Concurrency:
		for _, h := range m.holds {
			if h.until > at {
				free -= h.n
			}
		}
	}

	return free
}

// untouched returns when all tokens are free again.
func (m *meter) untouched(now fsm.Time) fsm.Time {
	return earliest(now, func(at fsm.Time) bool { return m.freeRounded(at, true) == m.capacity() })
}

// whole returns when the meter is the same as a new one, whatever happens to its holds.
func (m *meter) whole(now fsm.Time) fsm.Time {
	end := m.untouched(now)
	if len(m.holds) == 0 {
		return end
	}

	end = max(end, m.holds[len(m.holds)-1].until)
	if m.rules.Algorithm == limits.FixedWindow {
		return max(end, m.end)
	}

	var lent int64
	var last fsm.Time
	for _, h := range m.holds {
		if h.kind == loan {
			lent += h.n
			last = h.until
		}
	}

	if lent > 0 {
		end = max(end, m.later(last, lent))
	}
	return end
}

// later returns when a meter is whole if n more tokens are used. Without them, it would be whole at the time at.
func (m *meter) later(at fsm.Time, n int64) fsm.Time {
	window := fsm.Time(m.rules.Window)
	switch m.rules.Algorithm {
	case limits.TokenBucket, limits.LeakyBucket:
		return at + fsm.Time(scale(n, m.rules.Window, fsm.Millis(m.rules.Rate), true))
	case limits.SlidingWindow:
		switch {
		case m.used > 0:
			return max(at, m.start+2*window)
		case m.before > 0:
			return max(at, m.start+window)
		}
	case limits.SlidingLog:
		for _, u := range m.uses {
			if u.n > 0 {
				at = max(at, u.at+window)
			}
		}
	}

	return at
}

// lend returns until when tokens may be lent, and the moment at which they count as used.
func (m *meter) lend(now, until fsm.Time) (end, at fsm.Time) {
	switch m.rules.Algorithm {
	case limits.FixedWindow:
		return min(until, m.end), now
	case limits.SlidingWindow:
		return min(until, m.start+fsm.Time(m.rules.Window)), now
	}
	return until, until
}

// calendarWindow returns the window that contains now. Calendar windows are computed with package time.
func calendarWindow(c limits.Calendar, now fsm.Time, length fsm.Millis) (start, end fsm.Time) {
	t := time.UnixMilli(int64(now)).UTC()
	midnight := time.Date(t.Year(), t.Month(), t.Day(), 0, 0, 0, 0, time.UTC)
	var from, to time.Time

	switch c {
	case limits.Minute:
		from = t.Truncate(time.Minute)
		to = from.Add(time.Minute)
	case limits.Hour:
		from = t.Truncate(time.Hour)
		to = from.Add(time.Hour)
	case limits.Day:
		from, to = midnight, midnight.AddDate(0, 0, 1)
	case limits.Week:
		from = midnight.AddDate(0, 0, -(int(midnight.Weekday())+6)%7)
		to = from.AddDate(0, 0, 7)
	case limits.Month:
		from = midnight.AddDate(0, 0, 1-midnight.Day())
		to = from.AddDate(0, 1, 0)
	case limits.Year:
		from = time.Date(t.Year(), time.January, 1, 0, 0, 0, 0, time.UTC)
		to = from.AddDate(1, 0, 0)
	default:
		n := int64(now) / length
		return fsm.Time(n * length), fsm.Time((n + 1) * length)
	}

	return fsm.Time(from.UnixMilli()), fsm.Time(to.UnixMilli())
}
