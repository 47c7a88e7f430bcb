package limits

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// payDebt reduces the meter's debt (tokens charged beyond a window's limit) by up to n tokens, and returns the amount paid.
func (m *meter) payDebt(n int64) int64 {
	n = min(max(n, 0), m.debt)
	m.debt -= n
	return n
}

// charge counts n tokens as used now, even beyond the limit. For window algorithms, the excess becomes debt.
func (m *meter) charge(now fsm.Time, n int64) {
	if m.belowRulesLevel {
		m.use(now, n)
		return
	}

	withinLimit := n
	switch m.rules.Algorithm {
	case limits.FixedWindow, limits.SlidingWindow:
		withinLimit = m.capacity() - m.used
	case limits.SlidingLog:
		if withinLimit = m.free(now); m.debt == 0 {
			m.nextPaymentAt = now + fsm.Time(m.rules.Window)
		}
	}

	withinLimit = min(max(withinLimit, 0), n)
	m.use(now, withinLimit)
	m.debt += n - withinLimit
}

// removeDebt returns the tokens that are used beyond the limit at now, and removes them, so that advance can charge them under new
// rules.
func (m *meter) removeDebt(now fsm.Time) int64 {
	if m.belowDebtLevel || m.rules.Window == 0 {
		return 0
	}

	if m.rules.Algorithm.HasBurst() {
		m.fill(m.rules, now, 0)
		owed := max(-m.free(now), 0)
		m.refund(now, owed)
		return owed
	}

	if m.debt > 0 && m.hasSavedRules {
		m.fill(m.rules, now, 0)
	}
	return m.payDebt(m.debt)
}

// debtChangesWindow reports whether the meter is a fixed window in debt whose length differs in rules. It then starts anew, as for
// another algorithm.
func (m *meter) debtChangesWindow(rules limits.Params) bool {
	if m.belowDebtLevel || !m.hasSavedRules || m.debt == 0 || m.rules.Algorithm != limits.FixedWindow {
		return false
	}
	return rules.Calendar != m.rules.Calendar || rules.Window != m.rules.Window
}
