// Package latency distinguishes a persistently slow disk from one that is briefly busy.
package latency

import (
	"slices"
	"sync"
	"time"
)

const (
	// periods is the number of one-second periods in a Meter's window. Seconds without an fsync are skipped.
	periods = 9
	// slowThreshold is the sync latency at which clients notice a slow disk.
	slowThreshold = 50 * time.Millisecond
	// slowFactor is how many times faster another node's disk must be for that node to be a better leader.
	slowFactor = 4
)

// Meter measures the typical sync latency of a disk. It is safe for concurrent use, and its zero value is ready to use.
type Meter struct {
	mu          sync.Mutex
	fastest     [periods]time.Duration // the fastest sync of each period
	current     int
	periodStart time.Time // start of the current period
}

// Observe records the duration of a sync that has just completed.
func (m *Meter) Observe(took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if time.Since(m.periodStart) >= time.Second {
		m.current, m.periodStart = (m.current+1)%periods, time.Now()
		m.fastest[m.current] = took
	}

	m.fastest[m.current] = min(m.fastest[m.current], took)
}

// Typical returns the typical sync latency: it takes the fastest sync of each period in the window, and returns their median.
func (m *Meter) Typical() time.Duration {
	m.mu.Lock()
	sorted := m.fastest
	m.mu.Unlock()
	slices.Sort(sorted[:])
	return sorted[periods/2]
}

// IsSlower reports whether a node with the typical sync latency a is a clearly worse leader than a node with latency b.
func IsSlower(a, b time.Duration) bool { return a >= slowThreshold && a >= slowFactor*b }
