package limits

import (
	"cmp"
	"math/big"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// meter models one rate-limit counter. It follows the definitions of the algorithms, not the state machine's implementation.
type meter struct {
	rules limits.Params // the limit parameters in the last command; Algorithm is 0 after a reset

	// level is the number of tokens left (token bucket) or not yet drained (leaky bucket), multiplied by the window length.
	level      int64
	refilledAt fsm.Time
	// forgiven is the usage that was written off when the burst size was reduced, multiplied by the window length. It is
	// charged again if the burst size is raised.
	forgiven int64
	// start and end delimit the current window. used is the number of tokens used in it, and prevUsed in the previous window.
	start, end     fsm.Time
	prevUsed, used int64
	// debt is the number of tokens charged beyond a window's limit. Later windows pay it off from their free quota. A
	// sliding log pays one window's quota at a time, and its next payment is due at nextPaymentAt.
	debt          int64
	nextPaymentAt fsm.Time
	// belowRulesLevel is set if the last command with limit parameters was written below fsm.RulesLevel. At those levels there is
	// no debt, and a sliding window rounds up.
	belowRulesLevel bool
	// belowDebtLevel is the same for limits.DebtLevel. Below it, a new algorithm drops the debt, and a credit can return held tokens.
	belowDebtLevel bool
	// hasSavedRules is set if the meter had holds or, from limits.DebtLevel on, a debt after the last command with limit parameters. A
	// settle command carries no parameters, and can advance the meter only in that case.
	hasSavedRules bool
	// uses contains the entries of a sliding log.
	uses []use

	holds     []hold   // sorted by expiry
	stored    bool     // the shard stores the meter
	expiresAt fsm.Time // when the meter becomes equivalent to a new one and can be deleted
}

type use struct {
	at fsm.Time
	n  int64
}

type holdKind int

const (
	reservationHold holdKind = iota // its tokens are refunded when it expires
	leaseHold                       // its tokens count as spent when it expires
	slotHold                        // a concurrency slot, in use until it is released or expires
	overdueHold                     // a reservation that has expired but can still be charged
)

// lateChargeMillis is how long an expired reservation can still be charged. maxOverdue is how many such
// reservations a meter remembers.
const (
	lateChargeMillis = 3600_000
	maxOverdue       = 100
)

// hold is n tokens that are deducted from a meter but may still be returned before the hold expires at until.
type hold struct {
	kind  holdKind
	id    uint64
	n     int64
	at    fsm.Time // the time at which the tokens are counted as used
	until fsm.Time
}

// canSettle reports whether the hold can be settled in the given mode. A reservation can be charged for lateChargeMillis
// after it expires.
func (h hold) canSettle(mode limits.SettleMode, now fsm.Time) bool {
	switch {
	case mode != limits.Charge:
		return h.kind != overdueHold && h.until > now
	case h.kind == reservationHold:
		return h.until+lateChargeMillis > now
	}
	return h.until > now
}

// returnableBy returns how many reserved or leased tokens may have been returned by the given time.
func (m *meter) returnableBy(at fsm.Time) (n int64) {
	for _, h := range m.holds {
		if h.kind != slotHold && h.until <= at {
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

// findHold returns the index of the hold with the given id, or -1. It searches only leases if isLease is set, and only the
// other kinds of holds otherwise.
func (m *meter) findHold(id uint64, isLease bool) int {
	return slices.IndexFunc(m.holds, func(h hold) bool { return h.id == id && (h.kind == leaseHold) == isLease })
}

func (m *meter) addHold(h hold) {
	m.holds = append(m.holds, h)
	slices.SortStableFunc(m.holds, func(a, b hold) int { return int(a.until - b.until) })
}

func (m *meter) removeHold(i int) { m.holds = slices.Delete(m.holds, i, i+1) }

// outstanding returns how many reserved or leased tokens may still be used or returned.
func (m *meter) outstanding() (n int64) {
	for _, h := range m.holds {
		if h.kind != slotHold {
			n += h.n
		}
	}
	return n
}

// advance moves the meter to now under the given rules, expiring holds in order on the way. If the algorithm has changed,
// it carries the used tokens over.
func (m *meter) advance(rules limits.Params, now fsm.Time) {
	var spent, owed int64
	if m.rules.Algorithm != rules.Algorithm || m.debtChangesWindow(rules) {
		if rules.Algorithm != limits.Concurrency {
			owed = m.removeDebt(now)
			spent = m.spent(now)
		}
		m.restart(rules.Algorithm)
		m.recountHolds(rules, now)
	}

	for len(m.holds) > 0 && m.holds[0].until <= now {
		h := m.holds[0]
		m.fill(rules, h.until, m.outstanding())
		m.expireHold(0)
	}

	m.fill(rules, now, m.outstanding())
	if spent > 0 {
		m.use(now, min(spent, max(m.free(now), 0)))
	}
	if owed > 0 {
		m.charge(now, owed)
	}
}

// expireHold removes hold i and refunds its tokens, unless it is a lease. A reservation becomes an overdue hold.
func (m *meter) expireHold(i int) {
	h := m.holds[i]
	m.removeHold(i)
	if h.kind != leaseHold {
		m.refund(h.at, h.n)
	}
	if h.kind != reservationHold {
		return
	}

	m.addHold(hold{kind: overdueHold, id: h.id, at: h.at, until: h.until + lateChargeMillis})
	m.expiresAt = max(m.expiresAt, h.until+lateChargeMillis)

	late := 0
	for _, h := range m.holds {
		if h.kind == overdueHold {
			late++
		}
	}

	if late > maxOverdue {
		m.removeHold(slices.IndexFunc(m.holds, func(h hold) bool { return h.kind == overdueHold }))
	}
}

// spent returns how many tokens were used under the current rules. advance carries them over when the algorithm changes.
func (m *meter) spent(now fsm.Time) int64 {
	if m.rules.Window == 0 || m.rules.Algorithm == limits.Concurrency || (m.rules.Algorithm == limits.FixedWindow && now >= m.expiresAt) {
		return 0
	}

	if m.debt > 0 {
		if now >= m.expiresAt {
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
	return max(n-m.outstanding(), 0)
}

// restart clears the meter for algorithm a, or for a reset if a is 0. It always keeps leases, and keeps reservations
// if keepsReservations(a) is true. It leaves rules.Window at 0, which marks a meter that has not counted anything yet.
func (m *meter) restart(a limits.Algorithm) {
	keeps := m.keepsReservations(a)
	held := slices.DeleteFunc(m.holds, func(h hold) bool { return h.kind == slotHold || (h.kind != leaseHold && !keeps) })
	*m = meter{
		rules: limits.Params{Algorithm: a}, stored: m.stored, expiresAt: m.expiresAt, holds: held,
		belowRulesLevel: m.belowRulesLevel, belowDebtLevel: m.belowDebtLevel,
	}
}

// keepsReservations reports whether reservations survive a change to algorithm a. They are dropped on a reset, and on a
// change from or to a concurrency limit.
func (m *meter) keepsReservations(a limits.Algorithm) bool {
	slots := m.rules.Algorithm == limits.Concurrency || a == limits.Concurrency
	return m.rules.Algorithm == a || (a != 0 && !slots)
}

// recountHolds charges the leased and reserved tokens again after restart has cleared the meter. It includes holds that
// have expired since the last command.
func (m *meter) recountHolds(rules limits.Params, now fsm.Time) {
	if rules.Algorithm == limits.Concurrency {
		m.holds = nil // concurrency slots cannot be leased
	}
	if len(m.holds) == 0 {
		return
	}

	now = min(now, m.holds[0].until)
	m.fill(rules, now, 0)

	for i := range m.holds {
		h := &m.holds[i]
		switch h.kind {
		case leaseHold:
			_, h.at = m.leaseBounds(now, h.until)
		case reservationHold:
			h.at = now
		}
		m.use(h.at, min(h.n, max(m.free(now), 0)))
	}
}

// expireNonLeaseHolds expires all holds that are due, except leases, without refilling the meter.
func (m *meter) expireNonLeaseHolds(now fsm.Time) {
	for i := 0; i < len(m.holds); {
		h := m.holds[i]
		if h.kind == leaseHold || h.until > now {
			i++
			continue
		}
		m.expireHold(i)
	}
}

// fill refills buckets and rolls windows forward to now. out is the number of outstanding (reserved or leased) tokens,
// which lower the level to which a bucket refills.
func (m *meter) fill(rules limits.Params, now fsm.Time, out int64) {
	if previous := m.rules; previous.Algorithm.HasBurst() && previous.Window != 0 && previous != rules {
		m.fill(previous, now, out)
		m.changeBucketRules(rules)
	}

	oldWindow := m.rules.Window
	m.rules = rules
	window := rules.Window
	rate := int64(rules.Rate)
	elapsed := max(int64(now-m.refilledAt), 0)

	if rules.Algorithm.HasBurst() {
		out = min(out, int64(rules.Burst)) // more may be outstanding if the burst size was reduced
		m.forgiven = max(m.forgiven-min(elapsed, m.forgiven/rate+1)*rate, 0)
	}

	switch rules.Algorithm {
	case limits.TokenBucket:
		full := (int64(rules.Burst) - out) * window
		if oldWindow == 0 {
			m.level = full
		}

		if m.level >= full || elapsed > (full-m.level)/rate {
			m.level = full
		} else {
			m.level += elapsed * rate
		}
		m.refilledAt = now
	case limits.LeakyBucket:
		minLevel := out * window
		if oldWindow == 0 {
			m.level = minLevel
		}

		if m.level <= minLevel || elapsed > (m.level-minLevel)/rate {
			m.level = minLevel
		} else {
			m.level -= elapsed * rate
		}
		m.refilledAt = now
	case limits.FixedWindow:
		start, end := calendarWindow(rules.Calendar, now, window)
		for m.start < start && m.debt > 0 {
			_, m.start = calendarWindow(rules.Calendar, m.start, window)
			m.used = m.payDebt(rate)
		}

		if m.start < start {
			m.used = 0
		}

		m.start = start
		m.end = end
		m.used += m.payDebt(rate - m.used)
	case limits.SlidingWindow:
		start, _ := calendarWindow(limits.None, now, window)
		for oldWindow == window && m.start < start && m.debt > 0 {
			m.start, m.prevUsed, m.used = m.start+fsm.Time(window), m.used, m.payDebt(rate)
		}

		switch {
		case oldWindow != window:
			m.prevUsed, m.used = 0, m.prevUsed+m.used
		case start == m.start+fsm.Time(window):
			m.prevUsed = m.used
			m.used = 0
		case start > m.start:
			m.prevUsed = 0
			m.used = 0
		}

		m.start = start
		m.used += m.payDebt(rate - m.used)
	case limits.SlidingLog:
		for ; m.debt > 0 && m.nextPaymentAt <= now; m.nextPaymentAt += fsm.Time(window) {
			m.uses = append(m.uses, use{m.nextPaymentAt, m.payDebt(rate)})
		}
		m.uses = slices.DeleteFunc(m.uses, func(u use) bool { return u.at+fsm.Time(window) <= now })
	}
}

// changeBucketRules switches a bucket to new parameters and carries its used tokens over. The change never creates debt: usage
// beyond a reduced burst size moves to m.forgiven, and is charged again if the burst size is raised.
func (m *meter) changeBucketRules(rules limits.Params) {
	old := m.rules
	full := int64(rules.Burst) * rules.Window
	oldFull := int64(old.Burst) * rules.Window
	m.forgiven = scale(m.forgiven, rules.Window, old.Window, false)
	var used int64

	if old.Algorithm == limits.TokenBucket {
		used = oldFull - scale(m.level, rules.Window, old.Window, false)
	} else {
		used = scale(m.level, rules.Window, old.Window, true)
	}

	charged := used
	if full > oldFull {
		charged += min(m.forgiven, full-oldFull)
	} else if used > full {
		charged = full + max(used-oldFull, 0)
	}

	m.forgiven += used - charged
	m.level = charged
	if old.Algorithm == limits.TokenBucket {
		m.level = full - charged
	}

	m.rules = rules
}

// scale returns n·window/old without overflow, rounded up if up is set and down otherwise.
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
	return floorDiv(x, big.NewInt(old))
}

// tokensAfterRefill returns the whole tokens in a bucket that starts at level and refills for elapsed milliseconds.
func tokensAfterRefill(level int64, elapsed fsm.Time, rate int64, window fsm.Millis) int64 {
	if elapsed < 1<<31 && level >= 0 && level < 1<<61 { // avoids big.Int nearly always; rates are below 2^30
		return (level + int64(elapsed)*rate) / window
	}
	x := new(big.Int).Mul(big.NewInt(int64(elapsed)), big.NewInt(rate))
	return floorDiv(x.Add(x, big.NewInt(level)), big.NewInt(window))
}

func floorDiv(a, b *big.Int) int64 {
	q, r := new(big.Int).QuoRem(a, b, new(big.Int))
	if r.Sign() < 0 {
		q.Sub(q, big.NewInt(1))
	}
	return q.Int64()
}

// use counts n tokens as used at the given time. For a lease, that time may be in the future.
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
			m.prevUsed += n
		}
	case limits.SlidingLog:
		if n > 0 {
			m.uses = append(m.uses, use{at, n})
		}
	}
}

// refund undoes use: it returns n tokens that were counted at the given time.
func (m *meter) refund(at fsm.Time, n int64) {
	switch m.rules.Algorithm {
	case limits.TokenBucket:
		m.level += n * m.rules.Window
	case limits.LeakyBucket:
		m.level = max(m.level-n*m.rules.Window, 0)
	case limits.FixedWindow:
		if at >= m.start {
			m.used = max(m.used-(n-m.payDebt(n)), 0)
		}
	case limits.SlidingWindow:
		if at >= m.start {
			m.used = max(m.used-(n-m.payDebt(n)), 0)
		} else if at >= m.start-fsm.Time(m.rules.Window) {
			m.prevUsed = max(m.prevUsed-n, 0)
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

// credit gives back n used tokens, starting with the most recently used ones.
func (m *meter) credit(n int64) {
	n -= m.payDebt(n)

	// Held tokens come back only when their hold ends. For a bucket, fill ensures that.
	if n > 0 && !m.belowDebtLevel && !m.rules.Algorithm.HasBurst() {
		for _, h := range m.holds {
			m.refund(h.at, h.n)
			defer m.use(h.at, h.n)
		}
	}

	switch m.rules.Algorithm {
	case limits.TokenBucket, limits.LeakyBucket:
		m.refund(0, n)
	case limits.FixedWindow:
		m.used = max(m.used-n, 0)
	case limits.SlidingWindow:
		part := min(n, m.used)
		m.used -= part
		m.prevUsed = max(m.prevUsed-(n-part), 0)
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

// free returns how many tokens will be free at the given time if no command runs before then. That time must not precede the
// last call of fill.
func (m *meter) free(at fsm.Time) int64 { return m.freeRounded(at, m.belowRulesLevel) }

// freeRounded implements free. up selects whether the previous sliding window's weighted count is rounded up or down.
func (m *meter) freeRounded(at fsm.Time, up bool) int64 {
	if m.debt > 0 {
		m = m.clone()
		m.fill(m.rules, at, 0)
	}

	window, rate, free := m.rules.Window, int64(m.rules.Rate), m.capacity()-m.debt
	switch m.rules.Algorithm {
	case limits.TokenBucket:
		return min(tokensAfterRefill(m.level, at-m.refilledAt, rate, window), free)
	case limits.LeakyBucket:
		return min(tokensAfterRefill(free*window-m.level, at-m.refilledAt, rate, window), free)
	case limits.FixedWindow:
		if at < m.end {
			free -= m.used
		}
	case limits.SlidingWindow:
		before := m.prevUsed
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

// fullQuotaAt returns when all tokens are free again.
func (m *meter) fullQuotaAt(now fsm.Time) fsm.Time {
	return earliest(now, func(at fsm.Time) bool { return m.freeRounded(at, true) == m.capacity() })
}

// expiryTime returns when the meter will be equivalent to a new one, regardless of how its holds are settled.
func (m *meter) expiryTime(now fsm.Time) fsm.Time {
	end := m.fullQuotaAt(now)
	if len(m.holds) == 0 {
		return end
	}

	end = max(end, m.holds[len(m.holds)-1].until)
	if m.rules.Algorithm == limits.FixedWindow {
		return max(end, m.end)
	}

	var leased int64
	var last fsm.Time
	for _, h := range m.holds {
		if h.kind == leaseHold {
			leased += h.n
			last = h.until
		}
	}

	if leased > 0 {
		end = max(end, m.expiryAfterUse(last, leased))
	}
	return end
}

// expiryAfterUse returns the meter's expiry time if n more tokens are used. at is the expiry time without them.
func (m *meter) expiryAfterUse(at fsm.Time, n int64) fsm.Time {
	window := fsm.Time(m.rules.Window)
	switch m.rules.Algorithm {
	case limits.TokenBucket, limits.LeakyBucket:
		return at + fsm.Time(scale(n, m.rules.Window, fsm.Millis(m.rules.Rate), true))
	case limits.SlidingWindow:
		switch {
		case m.used > 0:
			return max(at, m.start+2*window)
		case m.prevUsed > 0:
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

// leaseBounds returns the end of a lease that is requested to last until the given time, and the time at which its tokens
// count as used. In fixed and sliding windows, a lease ends with the current window at the latest.
func (m *meter) leaseBounds(now, until fsm.Time) (end, at fsm.Time) {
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
