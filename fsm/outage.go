package fsm

// Outage is a span of shard time in which a shard may have had no leader: it committed no entry, and then began a new term.
// Holders of leases could not report in it, so data types do not hold it against them.
type Outage struct{ From, To Time }

const (
	// minOutage is in milliseconds. Callers retry through shorter pauses.
	minOutage = 1000
	// OutageGrace is how long after an outage the holder of a lease may still report, in milliseconds.
	OutageGrace = 10_000
)

// Prolong returns the end of a lease that began at start and would end at end without the outage.
func (o Outage) Prolong(start, end Time) Time {
	if start >= o.To || end <= o.From {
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
	if previous >= o.To+OutageGrace { // otherwise the earlier outage goes on: not all holders have had their time
		o.From = previous
	}
	o.To = m.applied.Time
}
