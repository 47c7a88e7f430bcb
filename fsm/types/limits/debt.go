package limits

import "github.com/holdfastdb/holdfast/fsm"

// debtState is implemented by the three window algorithms. A window forgets its count when it ends, so tokens charged
// beyond the rate are kept as a debt, which is paid off from the quota of later windows. Buckets need no separate debt,
// because their level can go beyond empty.
type debtState interface {
	// charge takes n tokens now. Tokens beyond the window's quota become debt.
	charge(p *Params, now fsm.Time, n int64)
	// debts returns the algorithm's debt fields, even if nothing is owed. row.Append stores them after the state.
	debts() *debt
}

// debt is the number of charged tokens that exceeded their window's quota and have not been paid off yet. They are included in
// the usage.
type debt struct {
	owed int64
	due  fsm.Time // when the sliding log pays the next installment; 0 for other algorithms, or if nothing is owed
}

func (d *debt) debts() *debt { return d }

// maxDebt keeps sums of tokens from overflowing.
const maxDebt = 1 << 60

func (d *debt) owe(n int64) { d.owed = min(d.owed+n, maxDebt) }

// pay reduces the debt by up to n tokens, and returns by how many.
func (d *debt) pay(n int64) int64 {
	paid := min(max(n, 0), d.owed)
	d.owed -= paid
	if d.owed == 0 {
		d.due = 0
	}
	return paid
}

// payWindows accounts for whole windows that passed without a request: each pays off p.Rate tokens of debt.
func (d *debt) payWindows(p *Params, windows int64) { d.pay(mulDiv(max(windows, 0), int64(p.Rate), 1)) }

// windowsUntil returns how many windows it takes to reduce the debt until no more than the given number of tokens is left.
func (d *debt) windowsUntil(p *Params, left int64) int64 {
	return divUp(max(d.owed-left, 0), int64(p.Rate))
}

// windowsAfter returns the time n windows after t, at most maxExpiry.
func windowsAfter(t fsm.Time, n int64, window fsm.Millis) fsm.Time {
	return min(addSaturating(t, mulDiv(n, window, 1)), maxExpiry)
}

// charge takes n tokens now, even if that exceeds the limit.
func (r *row) charge(p *Params, now fsm.Time, n int64) {
	if st, ok := r.state.(debtState); ok && !p.belowRulesLevel {
		st.charge(p, now, n)
	} else {
		r.state.take(now, n)
	}
}

// dropPaidDebt drops a debt that has been paid off under the rules of the last command. Otherwise, new rules would be
// applied retroactively to the time since then, and could revive the debt.
func (r *row) dropPaidDebt(now fsm.Time) {
	if r.outstandingDebt() != nil && now >= r.expires && len(r.holds) == 0 {
		// Reset to no algorithm instead of r.alg. Otherwise, if the next command changed the algorithm, advance would try to
		// carry usage over from a new state whose window has not been initialized.
		r.restart(0)
	}
}

// outstandingDebt returns the counter's debt, or nil if nothing is owed or the algorithm is not a window algorithm.
func (r *row) outstandingDebt() *debt {
	if st, ok := r.state.(debtState); ok && st.debts().owed > 0 {
		return st.debts()
	}
	return nil
}

// removeDebt returns the number of tokens that are used beyond the limit at now, and removes them from the state, so that they can be
// charged to a new one.
func (r *row) removeDebt(now fsm.Time) int64 {
	if bucket, ok := r.state.(bucketState); ok && bucket.capacity().burst != 0 {
		owed := max(r.state.carried(now, r.expires)-bucket.capacity().burst, 0)
		r.state.give(now, owed)
		return owed
	}

	d := r.outstandingDebt()
	if d == nil {
		return 0
	}

	// A row that was written below DebtLevel may lack the rules, and then gets no credit for the time since the last command.
	if r.rules != nil {
		r.state.advance(r.rules, now, 0)
	}
	return d.pay(d.owed)
}

// debtChangesWindow reports whether p changes the length of a fixed window that is in debt. Such a counter must start anew, because
// it would otherwise count the time since its old window began as new windows that have paid off debt. r.rules must not be nil.
func (r *row) debtChangesWindow(p *Params) bool {
	if p.belowDebtLevel || r.alg != FixedWindow || r.outstandingDebt() == nil {
		return false
	}

	if p.Calendar == Zoned && r.rules.Calendar == Zoned { // days and months vary in length, but by less than a factor of two
		return p.Window > 2*r.rules.Window || r.rules.Window > 2*p.Window
	}
	return p.Calendar != r.rules.Calendar || p.Window != r.rules.Window
}
