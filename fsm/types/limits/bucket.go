package limits

import "github.com/holdfastdb/holdfast/fsm"

// bucketState is implemented by tokenBucket and leakyBucket. Both count in bucket units: one token equals W units, where W is
// the window length in milliseconds that was passed to the last advance call.
type bucketState interface {
	// capacity returns the bucketSize, which row.Append stores after the state.
	capacity() *bucketSize
}

// bucketSize is the capacity of a bucket. burst is 0 in a new bucket, and in a row written by an older version that did not store
// it (see docs/operations/upgrade.md).
type bucketSize struct {
	burst int64 // the burst that was passed to the last advance call
	// forgiven is the usage, in bucket units, that was dropped because it exceeded a lowered burst. It drains at the
	// limit's rate, and is restored if the burst grows again. Without it, clients with different rates that share a
	// counter could together exceed the highest of their rates.
	forgiven int64
}

func (s *bucketSize) capacity() *bucketSize { return s }

// lastBurst returns the burst of the last advance. If the row did not store one, it falls back to the burst of p, capped so
// that converting it to bucket units with the given window cannot overflow.
func (s *bucketSize) lastBurst(p *Params, window fsm.Millis) int64 {
	if s.burst != 0 {
		return s.burst
	}
	return min(int64(p.Burst), maxTokenTime/window)
}

// resize changes the burst and returns the usage after the change. If the burst shrinks, usage that no longer fits is moved to
// s.forgiven. Debt, which is usage that already exceeded the old burst, is kept.
func (s *bucketSize) resize(used int64, p *Params) int64 {
	used = min(used, maxTokenTime)
	oldCapacity := tokenTime(s.burst, p.Window)
	newCapacity := tokenTime(int64(p.Burst), p.Window)

	// A larger burst restores forgiven usage. Usage beyond the old capacity is debt, which is kept on top of the new one.
	restored := min(s.forgiven, max(newCapacity-oldCapacity, 0))
	kept := min(used+restored, newCapacity+max(used-oldCapacity, 0))

	s.burst = int64(p.Burst)
	s.forgiven = min(s.forgiven+used-kept, maxTokenTime)
	return kept
}

// drained returns max(v - elapsed·rate, floor) without overflowing. elapsed is in milliseconds.
func drained(v, floor, elapsed, rate int64) int64 {
	if over := v - floor; over <= 0 || elapsed > over/rate {
		return floor
	}
	return v - elapsed*rate
}
