// Package sleep provides sleeps that a context can cancel.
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

// Jittered is like For, but sleeps for a random duration between d/2 and d, so that callers that failed together do not retry
// together.
func Jittered(ctx context.Context, d time.Duration) error {
	return For(ctx, d-rand.N(d/2+1))
}

// UntilTick returns the time until the next multiple of period on the wall clock. Loops that sleep this way have aligned
// timers, so an idle process wakes once for all of them.
func UntilTick(period time.Duration) time.Duration {
	now := time.Now()
	return now.Truncate(period).Add(period).Sub(now)
}
