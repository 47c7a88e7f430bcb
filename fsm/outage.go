package fsm

// Outage is a period of shard time in which a shard may have been unavailable: it committed no entry, and then a TermStart
// entry, which a leader proposes after its election or after a stall. During that period, lease holders could not renew their leases
// or report completion, so data types extend those leases; see Outage.ExtendLease.
type Outage struct {
	From, To Time
	// If several outages were merged, AvailableFrom to AvailableTo is a period between two of them in which the shard was
	// available. A lease that started and ended within that period is not extended, even if its timer has not fired yet.
	AvailableFrom, AvailableTo Time
}

const (
	// minOutage is the shortest gap between two log entries that counts as an outage, in milliseconds. Client retries cover
	// shorter gaps.
	minOutage = 1000
	// OutageGrace is the grace period that lease holders get after an outage, in milliseconds.
	OutageGrace = 10_000
)

// ExtendLease returns the effective end of a lease that runs from start to end. A lease that overlaps the outage lasts at
// least until the end of the grace period.
func (o Outage) ExtendLease(start, end Time) Time {
	overlaps := start < o.To && end > o.From
	withinAvailable := start >= o.AvailableFrom && end <= o.AvailableTo
	if !overlaps || withinAvailable {
		return end
	}
	return max(end, o.To+OutageGrace)
}

// LastOutage returns the shard's latest outage, which is zero if there was none.
func (tx *Tx) LastOutage() Outage { return tx.m.applied.Outage }

// beginTerm applies a TermStart entry, recording an outage if there was one. previous is the shard time of the entry
// before it.
func (m *Machine) beginTerm(previous Time) {
	o := &m.applied.Outage
	if previous == 0 || m.applied.Time-previous < minOutage {
		return
	}

	switch {
	case previous >= o.To+OutageGrace:
		// The grace period of the last outage is over, so record a new outage. In all other cases, the last outage is extended.
		*o = Outage{From: previous}
	case previous-o.To >= minOutage || o.AvailableTo == 0:
		// Record the period of availability since the last outage. A period shorter than minOutage must not replace an already
		// recorded period, because the timers of leases that ended in the recorded period may not have fired yet.
		o.AvailableFrom = o.To
		o.AvailableTo = previous
	}

	o.To = m.applied.Time
}
