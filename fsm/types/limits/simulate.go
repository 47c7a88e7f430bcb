package limits

import "github.com/holdfastdb/holdfast/fsm"

// Simulator makes the same decisions as the take command, but on its own counters and at times that the caller passes.
// It shows which requests a set of limits would have allowed. It must not be used concurrently.
type Simulator struct {
	rows       map[Key]*row
	lastHoldID uint64 // id for the holds of the latest request
}

// NewSimulator returns a simulator with unused counters.
func NewSimulator() *Simulator { return &Simulator{rows: make(map[Key]*row)} }

// Take decides on one request. now must not be earlier than in previous calls.
func (s *Simulator) Take(now fsm.Time, limits []Limit, weight uint32) TakeResult {
	d := decision{now: now, limits: limits}
	for i := range limits {
		r := s.rows[limits[i].Key]
		if r == nil {
			r = &row{}
			s.rows[limits[i].Key] = r
		}
		d.rows[i] = r
	}

	s.lastHoldID++
	var t TakeResult
	d.take(&t, int64(weight), s.lastHoldID, nil)
	return t
}
