package provider

import (
	"time"

	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

const (
	// initialWindow is the number of messages per priority that may be in flight at the beginning of slow start. It is enough to open
	// the circuit breaker.
	initialWindow = 5
	// windowIdleTimeout is how long after the last success slow start begins again.
	windowIdleTimeout = 10 * time.Second
	// windowPollInterval is how often a waiting message checks the window.
	windowPollInterval = 5 * time.Millisecond
)

// slowStart limits the messages in flight as TCP does: each success widens the window by one. An SMS or a call that gets no response is
// never retried, so without it a provider that hangs would lose a message for each concurrency slot before its circuit breaker opens.
type slowStart struct {
	growth      int64 // of the window, since slow start began
	succeededAt time.Time
}

func (s *slowStart) window() int64 {
	if time.Since(s.succeededAt) > windowIdleTimeout {
		return initialWindow
	}
	return initialWindow + s.growth
}

// record updates the window with the outcome of one of inFlight attempts.
func (s *slowStart) record(outcome channel.Outcome, inFlight int64) {
	switch outcome {
	case channel.Sent:
		// Only a window that is in use grows (RFC 7661). Otherwise a rate-limited send would widen it far beyond its needs.
		window := s.window()
		if 2*inFlight >= window {
			window++
		}
		s.growth = window - initialWindow
		s.succeededAt = time.Now()
	case channel.Unknown:
		s.growth = 0
	default:
	}
}

// inFlight returns the number of concurrency slots that are in use for the busiest priority.
func (p *Provider) inFlight() (most int64) {
	for i := range p.slots {
		most = max(most, p.slots[i].inUse.Load())
	}
	return most
}

// isBelowWindow reports whether slow start allows another message in pool. It limits only providers of SMS and calls.
func (p *Provider) isBelowWindow(pool *slotPool) bool {
	if p.Config.Kind != channel.Twilio {
		return true
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	return pool.inUse.Load() < p.slowStart.window()
}
