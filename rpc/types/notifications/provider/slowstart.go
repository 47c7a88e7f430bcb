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
	successes   int64 // since slow start began
	succeededAt time.Time
}

func (s *slowStart) window() int64 {
	if time.Since(s.succeededAt) > windowIdleTimeout {
		return initialWindow
	}
	return initialWindow + s.successes
}

func (s *slowStart) record(outcome channel.Outcome) {
	switch outcome {
	case channel.Sent:
		s.successes = s.window() - initialWindow + 1
		s.succeededAt = time.Now()
	case channel.Unknown:
		s.successes = 0
	default:
	}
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
