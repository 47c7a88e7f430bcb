// Package latency tells a disk that stays slow from one that is busy for a moment.
package latency

import (
	"slices"
	"sync"
	"time"
)

const (
	// periods is how many seconds with syncs a Meter remembers.
	periods = 9
	// slow is the latency from which callers notice a disk, and factor how much faster another one must be to help them.
	slow   = 50 * time.Millisecond
	factor = 4
)

// Meter measures the usual duration of a disk's syncs. It is safe for concurrent use, and its zero value is ready.
type Meter struct {
	mu      sync.Mutex
	fastest [periods]time.Duration // sync of each period
	current int
	begun   time.Time // the current period
}

// Observe adds a sync that has just ended.
func (m *Meter) Observe(took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if time.Since(m.begun) >= time.Second {
		m.current, m.begun = (m.current+1)%periods, time.Now()
		m.fastest[m.current] = took
	}

	m.fastest[m.current] = min(m.fastest[m.current], took)
}

// Usual returns a duration that no sync was faster than in most of the last seconds with syncs.
func (m *Meter) Usual() time.Duration {
	m.mu.Lock()
	sorted := m.fastest
	m.mu.Unlock()
	slices.Sort(sorted[:])
	return sorted[periods/2]
}

// Slower reports whether a disk with the usual latency a makes a clearly worse leader than one with b.
func Slower(a, b time.Duration) bool { return a >= slow && a >= factor*b }
