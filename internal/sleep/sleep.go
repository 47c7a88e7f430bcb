// Package sleep provides sleeps that can be ended early, exponential backoff, and other ways to wait.
package sleep

import (
	"context"
	"math/rand/v2"
	"time"
)

// For returns nil after d, or the context's error as soon as the context has ended.
func For(ctx context.Context, d time.Duration) error {
	if d <= 0 {
		return ctx.Err()
	}

	timer := time.NewTimer(d)
	defer timer.Stop()

	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err()
}

// Until calls done immediately and then after every interval. It returns nil once done reports true, or the context's error if the
// context ends first.
func Until(ctx context.Context, interval time.Duration, done func() bool) error {
	for !done() {
		if err := For(ctx, interval); err != nil {
			return err
		}
	}
	return nil
}

// Jittered is like For, but sleeps for a random duration between d/2 and d, so that callers that failed together do not retry
// together.
func Jittered(ctx context.Context, d time.Duration) error {
	return For(ctx, d-rand.N(d/2+1))
}

// ClosedWithin waits up to d for done to be closed, and reports whether it was.
func ClosedWithin(d time.Duration, done <-chan struct{}) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()

	select {
	case <-done:
		return true
	case <-timer.C:
		return false
	}
}

// Wakeup wakes a loop that receives from it. Signals that arrive while the loop is busy are coalesced into one.
type Wakeup chan struct{}

// NewWakeup returns a Wakeup without a pending signal.
func NewWakeup() Wakeup { return make(Wakeup, 1) }

// Signal wakes the loop. It does not block.
func (w Wakeup) Signal() {
	select {
	case w <- struct{}{}:
	default:
	}
}

// UntilTick returns the time until the next multiple of period on the wall clock. Loops that sleep this way have aligned
// timers, so an idle process wakes once for all of them.
func UntilTick(period time.Duration) time.Duration {
	now := time.Now()
	return now.Truncate(period).Add(period).Sub(now)
}

// Backoff is an exponential backoff: the first delay is Min, and each further one is twice as long, up to Max. It is not safe for
// concurrent use.
type Backoff struct {
	Min, Max time.Duration
	// Jitter is the largest fraction of a delay that is subtracted at random, from 0 to 1.
	Jitter float64

	count int
}

// Delay returns the delay that follows n earlier ones, for callers that count the attempts themselves.
func (b Backoff) Delay(n int) time.Duration {
	d := b.Max
	if n = max(n, 0); b.Min <= b.Max>>n { // shifting Min instead could overflow
		d = b.Min << n
	}
	return d - time.Duration(b.Jitter*rand.Float64()*float64(d))
}

// Next returns the next delay.
func (b *Backoff) Next() time.Duration {
	b.count++
	return b.Delay(b.count - 1)
}

// Sleep is like For with the next delay.
func (b *Backoff) Sleep(ctx context.Context) error { return For(ctx, b.Next()) }

// Count returns the number of delays since the last Reset.
func (b Backoff) Count() int { return b.count }

// Reset makes Min the next delay.
func (b *Backoff) Reset() { b.count = 0 }
