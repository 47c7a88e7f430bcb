package limits

import "github.com/holdfastdb/holdfast/fsm"

// bucketState is implemented by the states of the two bucket algorithms. They count in units that depend on the rules
// of the last advance.
type bucketState interface {
	// capacity returns the size, which row.Append stores after the state.
	capacity() *size
}

// size is the capacity of a bucket. burst is 0 in a new bucket, and in an inherited row (docs/operations/upgrade.md).
type size struct {
	burst int64 // burst in the last advance
	// forgiven is the usage that was dropped because the burst became smaller than it, in the units of the bucket. It
	// shrinks at the limit's rate and counts again if the burst grows. Without it, clients with different rates that
	// share a counter could use more than the highest rate allows.
	forgiven int64
}

func (s *size) capacity() *size { return s }

// known returns the burst of the last advance. If it was not stored, it returns the burst of p, limited to what fits
// the old window.
func (s *size) known(p *Params, window fsm.Millis) int64 {
	if s.burst != 0 {
		return s.burst
	}
	return min(int64(p.Burst), maxTokenTime/window)
}

// resize changes the burst and returns the usage after the change. Usage beyond a smaller burst is forgiven, but debt
// is not.
func (s *size) resize(used int64, p *Params) int64 {
	used = min(used, maxTokenTime)
	before := tokenTime(s.burst, p.Window)
	full := tokenTime(int64(p.Burst), p.Window)
	back := min(s.forgiven, max(full-before, 0))
	kept := min(used+back, full+max(used-before, 0))
	s.burst = int64(p.Burst)
	s.forgiven = min(s.forgiven+used-kept, maxTokenTime)
	return kept
}

// drained returns v after it has shrunk by rate per millisecond for elapsed milliseconds, but at least floor.
func drained(v, floor, elapsed, rate int64) int64 {
	if over := v - floor; over <= 0 || elapsed > over/rate {
		return floor
	}
	return v - elapsed*rate
}
