package webhook

import (
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// failureThreshold is the number of consecutive failures that opens a circuit breaker.
	failureThreshold = 5
	// probeInterval is the minimum time between a failure and the next probe.
	probeInterval = time.Second
)

// Backoff returns the retry schedule of webhooks, which also determines how long a circuit breaker stays open.
func Backoff() sleep.Backoff { return sleep.Backoff{Min: time.Second, Max: time.Minute, Jitter: 0.2} }

// Breaker is a circuit breaker. It opens after consecutive failures, and is half-open once its backoff has passed: it then admits one
// probe at a time, whose outcome closes or reopens it. The zero value is closed. It is not safe for concurrent use.
type Breaker struct {
	failures  int // consecutive failures
	openings  int // how often the breaker has opened since the last success
	openUntil time.Time
	failedAt  time.Time
	probedAt  time.Time // when the probe in flight was admitted
	heldUntil time.Time // the end of the receiver's Retry-After
}

// IsOpen reports whether the breaker restricts requests, which includes the half-open state.
func (b *Breaker) IsOpen() bool { return b.openings > 0 || time.Now().Before(b.heldUntil) }

// Wait returns 0 if a request may be sent now, and otherwise how long to wait before asking again. An urgent request may be a probe
// before the backoff has passed, so that old messages that always fail cannot keep the breaker open for new ones.
func (b *Breaker) Wait(isUrgent bool) time.Duration {
	if !b.IsOpen() {
		return 0
	}

	wait := max(time.Until(b.heldUntil), probeInterval-time.Since(b.failedAt))
	if !isUrgent {
		wait = max(wait, time.Until(b.openUntil))
	}
	if wait > 0 {
		return wait
	}

	// A probe that never reports its outcome is replaced after the request timeout.
	if time.Since(b.probedAt) < requestTimeout {
		return probeInterval
	}
	return 0
}

// Admit is like Wait, but if it returns 0 for a half-open breaker, the caller's request is the probe.
func (b *Breaker) Admit(isUrgent bool) time.Duration {
	wait := b.Wait(isUrgent)
	if wait == 0 && b.IsOpen() {
		b.probedAt = time.Now()
	}
	return wait
}

// CancelProbe lets another request be the probe, because the admitted one was not sent.
func (b *Breaker) CancelProbe() { b.probedAt = time.Time{} }

// Trip records a failure that opens the breaker at once.
func (b *Breaker) Trip() {
	b.failures = max(b.failures, failureThreshold)
	b.Failure(0)
}

// Success closes the breaker. A Retry-After stays in force, because the successful request may have been sent before it arrived.
func (b *Breaker) Success() { *b = Breaker{heldUntil: b.heldUntil} }

// Failure records a failed request. A positive retryAfter opens the breaker at once, for at least that long.
func (b *Breaker) Failure(retryAfter time.Duration) {
	now := time.Now()
	b.failures++
	b.failedAt = now
	b.probedAt = time.Time{}
	if until := now.Add(retryAfter); until.After(b.heldUntil) {
		b.heldUntil = until
	}

	// Requests that fail while the breaker is open do not extend its backoff.
	shouldOpen := b.failures >= failureThreshold || b.IsOpen()
	if shouldOpen && !now.Before(b.openUntil) {
		b.openUntil = now.Add(Backoff().Delay(b.openings))
		b.openings++
	}
}
