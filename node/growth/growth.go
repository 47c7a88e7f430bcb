// Package growth decides when to split a shard automatically. It does no I/O: the shard's leader supplies the
// measurements.
//
// Shards never merge, and every additional shard makes the write batches of the others smaller. A shard therefore splits
// only if both halves would get a substantial part of its data or load.
package growth

import (
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

const (
	// busyUtilization is the state machine utilization at which a shard counts as busy. A state machine runs on one core.
	busyUtilization = 0.5
	// coresPerReplica is the number of cores that a busy replica needs: one for its state machine, and one for its log and its clients.
	coresPerReplica = 2
	// minHalfFraction is the minimum fraction of the calls, or of the size limit, that each half must have.
	minHalfFraction = 0.25
	// minCalls is the minimum sample size for estimating how the load is distributed.
	minCalls = 16
	// firstMeasurementDelay postpones the first size measurement, so that Pebble can finish compacting after a split.
	firstMeasurementDelay = 10 * time.Minute
	// measureInterval is the time between later size measurements. It limits the cost of measuring a shard that cannot split.
	measureInterval = 6 * time.Hour
	// remeasureFactor is the factor by which a shard must grow on disk to be measured again ahead of schedule.
	remeasureFactor = 1.25
)

// AutoSplitAllowed reports whether the state of the cluster allows an automatic split of s: no other split and no rolling upgrade
// is in progress, and the replicas of s are stable and on healthy nodes. healthy reports whether a node is alive and has
// free disk space.
func AutoSplitAllowed(t *catalog.Topology, s *catalog.Shard, healthy func(node string) bool) bool {
	return len(t.Shards) < catalog.MaxShards &&
		s.CheckSplit() == nil && len(s.Replicas) <= t.Cluster.Replicas &&
		!slices.ContainsFunc(t.Nodes, func(n catalog.Node) bool { return n.State != catalog.Removed && n.Level != t.Level() }) &&
		!slices.ContainsFunc(t.Shards, func(x catalog.Shard) bool { return x.Split != nil }) &&
		!slices.ContainsFunc(s.Replicas, func(r catalog.Replica) bool { return !healthy(r.Node) })
}

// History holds the recent load and size measurements of a shard, on its leader. The zero value is ready for use.
type History struct {
	slots     fsm.SlotRange
	busyFor   time.Duration // how long the shard has been continuously busy, with load in both halves
	measureIn time.Duration // time left until the next size measurement
	// limit and onDisk are the size limit and the shard's size on disk at the last measurement. Both are 0 before the first one.
	limit, onDisk uint64
}

// Observe records a sampling period. busy is the time that the state machine spent working during the period, and calls
// has the key slot range of each sampled call.
func (h *History) Observe(s *catalog.Shard, period, busy time.Duration, calls []fsm.SlotRange) {
	if h.slots != s.Slots() { // the period began before a split, or under another leader
		*h = History{slots: s.Slots(), measureIn: firstMeasurementDelay}
		return
	}

	h.measureIn -= period
	h.busyFor += period
	if float64(busy) < busyUtilization*float64(period) || !spansBothHalves(calls, s.MiddleSlot()) {
		h.busyFor = 0
	}
}

// spansBothHalves reports whether the sample is large enough, and each half of the shard gets at least minHalfFraction of
// the sampled calls.
func spansBothHalves(calls []fsm.SlotRange, middle uint16) bool {
	lower := 0
	upper := 0
	for _, c := range calls {
		if c.First < middle {
			lower++
		}
		if c.Last >= middle {
			upper++
		}
	}
	return len(calls) >= minCalls && float64(min(lower, upper)) >= minHalfFraction*float64(len(calls))
}

// Overloaded reports whether the shard should split because of its load: it has been busy for long enough, and the cluster
// has spare cores for another shard. cores is the number of cores per node.
func (h *History) Overloaded(t *catalog.Topology, cores int) bool {
	nodes := 0
	for i := range t.Nodes {
		if t.Nodes[i].State == catalog.Active {
			nodes++
		}
	}

	replicas := (len(t.Shards) + 1) * min(t.Cluster.Replicas, nodes)
	minBusy := time.Duration(t.Cluster.AutoSplit.BusyThreshold()) * time.Millisecond
	return minBusy > 0 && h.busyFor >= minBusy && replicas*coresPerReplica <= nodes*cores
}

// ShouldMeasureSize reports whether it is time to measure the live rows of a shard with the given size on disk. The size on disk
// is not enough to decide on a split, because it includes deleted rows and, after a split, the rows of the other half.
func (h *History) ShouldMeasureSize(t *catalog.Topology, onDisk uint64) bool {
	limit := t.Cluster.AutoSplit.SizeThreshold()
	outdated := h.limit > 0 && (limit != h.limit || float64(onDisk) >= remeasureFactor*float64(h.onDisk))
	return limit > 0 && onDisk >= limit && (h.measureIn <= 0 || outdated)
}

// Postpone records a size measurement that did not lead to a split, and schedules the next measurement.
func (h *History) Postpone(t *catalog.Topology, onDisk uint64) {
	h.measureIn, h.limit, h.onDisk = measureInterval, t.Cluster.AutoSplit.SizeThreshold(), onDisk
}

// HalfSizes is the size in bytes of the rows that a split would leave only in the lower half, and only in the upper half.
type HalfSizes struct{ Lower, Upper uint64 }

// Oversized reports whether the shard should split because of its size. It is monotonic: once true, it stays true as more
// rows are counted.
func (w HalfSizes) Oversized(t *catalog.Topology) bool {
	limit := t.Cluster.AutoSplit.SizeThreshold()
	return limit > 0 && w.Lower+w.Upper >= limit && float64(min(w.Lower, w.Upper)) >= minHalfFraction*float64(limit)
}
