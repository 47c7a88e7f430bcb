package sleep

import (
	"sync"
	"time"
)

const (
	// latencyWindow is how long a Pacer remembers a latency.
	latencyWindow = 200 * time.Millisecond
	// timeSlice is how long background work runs between two pauses.
	timeSlice = 2 * time.Millisecond
	// maxPauseFactor is the highest ratio of a pause to the work before it. Paced work therefore keeps a fifth of its speed.
	maxPauseFactor = 4
	// maxPause limits the pause after a step that took long, which has usually waited for I/O.
	maxPause = 100 * time.Millisecond
)

// Pacer slows down background work while foreground calls are slow. After each time slice, the work pauses for the highest recent
// foreground latency, so that it delays a call about once. Without recent observations, it does not pause.
//
// A Pacer is safe for concurrent use, and its zero value is ready to use. A nil Pacer never pauses.
type Pacer struct {
	mu        sync.Mutex
	slowest   time.Duration
	slowestAt time.Time
}

// Observe reports the latency of a foreground call that has just completed.
func (p *Pacer) Observe(latency time.Duration) {
	if p == nil {
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	if latency >= p.slowest || now.Sub(p.slowestAt) > latencyWindow/2 {
		p.slowest = latency
		p.slowestAt = now
	}
}

// recentLatency returns the highest latency of the recent calls, or 0 if there were none.
func (p *Pacer) recentLatency() time.Duration {
	if p == nil {
		return 0
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if time.Since(p.slowestAt) > latencyWindow {
		return 0
	}
	return p.slowest
}

// Start returns a function to call between the short steps of one piece of background work. The function sleeps if a pause is due, but
// returns at once when stop is closed. It is not safe for concurrent use.
func (p *Pacer) Start() (pause func(stop <-chan struct{})) {
	sliceStart := time.Now()
	return func(stop <-chan struct{}) {
		worked := time.Since(sliceStart)
		if worked < timeSlice {
			return
		}

		if d := min(p.recentLatency(), maxPauseFactor*worked, maxPause); d > 0 {
			ClosedWithin(d, stop)
		}
		sliceStart = time.Now()
	}
}
