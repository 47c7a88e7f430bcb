package shard

import "time"

const (
	// standingQueueAfter is how long the queue must stay non-empty before it can count as overloaded.
	standingQueueAfter = time.Second
	// targetQueueDelay is the longest acceptable wait in a standing queue.
	targetQueueDelay = 200 * time.Millisecond
	// smoothing is the inverse weight of a new sample in the exponentially weighted moving averages.
	smoothing = 8
)

// overloadEstimator decides when to shed load, following CoDel (K. Nichols, V. Jacobson: Controlling Queue Delay, 2012).
//
// A queue that was empty recently is absorbing a burst or a short disk stall, and may grow. A queue that never drains only
// adds latency, until clients time out and their work is wasted. Such a standing queue is overloaded if its contents would
// take longer than targetQueueDelay to process at the measured throughput.
//
// The zero value is ready to use. It is not safe for concurrent use; frameQueue.mu guards it.
type overloadEstimator struct {
	lastEmpty time.Time // when the queue was last empty

	// The interval between two dequeues measures throughput only if frames were waiting throughout.
	intervalStart time.Time // time of the last dequeue; zero if no interval is being measured
	intervalOps   int       // operations removed by that dequeue

	// Moving averages over the measured intervals.
	avgEntryDuration time.Duration
	avgEntryOps      float64
}

// recordEmpty notes that the queue is empty at now.
func (e *overloadEstimator) recordEmpty(now time.Time) {
	e.lastEmpty = now
	e.discardInterval()
}

// recordDequeue notes that an entry with ops operations left the queue at now. It ends one interval and starts the next.
func (e *overloadEstimator) recordDequeue(now time.Time, ops int) {
	if !e.intervalStart.IsZero() {
		e.avgEntryDuration += (now.Sub(e.intervalStart) - e.avgEntryDuration) / smoothing
		e.avgEntryOps += (float64(e.intervalOps) - e.avgEntryOps) / smoothing
	}

	e.intervalStart = now
	e.intervalOps = ops
}

// discardInterval excludes the current interval from the averages, because it includes idle time.
func (e *overloadEstimator) discardInterval() { e.intervalStart = time.Time{} }

// overloaded reports whether a frame that arrives at now, behind queuedOps operations, should be rejected.
func (e *overloadEstimator) overloaded(now time.Time, queuedOps int) bool {
	// The expected delay is queuedOps / avgEntryOps * avgEntryDuration. Cross-multiplying avoids a division by zero.
	tooSlow := float64(queuedOps)*float64(e.avgEntryDuration) > float64(targetQueueDelay)*e.avgEntryOps
	standing := now.Sub(e.lastEmpty) > standingQueueAfter
	return tooSlow && standing
}
