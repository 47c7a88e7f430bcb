package fsm

// Outage is a span of shard time in which a shard may have had no leader: it committed no entry, and then began a new term.
// Holders of leases could not report in it, so data types do not hold it against them.
type Outage struct {
	From, To Time
	// If several outages were joined, the shard served from CalmFrom to CalmTo between two of them. A lease that began and
	// ended in that time stays ended, even if its timer has not fired yet.
	CalmFrom, CalmTo Time
}

const (
	// minOutage is in milliseconds. Callers retry through shorter pauses.
	minOutage = 1000
	// OutageGrace is how long after an outage the holder of a lease may still report, in milliseconds.
	OutageGrace = 10_000
)

// Prolong returns the end of a lease that began at start and would end at end without the outage.
func (o Outage) Prolong(start, end Time) Time {
	if start >= o.To || end <= o.From || (start >= o.CalmFrom && end <= o.CalmTo) {
		return end
	}
	return max(end, o.To+OutageGrace)
}

// LastOutage returns the shard's latest outage, which is zero if there was none.
func (tx *Tx) LastOutage() Outage { return tx.m.applied.Outage }

// beginTerm applies a TermStart entry. previous is the time of the entry before it.
func (m *Machine) beginTerm(previous Time) {
	o := &m.applied.Outage
	if previous == 0 || m.applied.Time-previous < minOutage {
		return
	}

	switch {
	case previous >= o.To+OutageGrace: // otherwise the earlier outage goes on: not all holders have had their time
		*o = Outage{From: previous}
	case previous-o.To >= minOutage || o.CalmTo == 0: // in a shorter time, the timers of the last calm may not have fired
		o.CalmFrom = o.To
		o.CalmTo = previous
	}

	o.To = m.applied.Time
}
