// Package sleep waits for a time, or until a context ends.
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

// Jittered is like For, but waits for a random time between half of d and d. Callers that failed together then do not
// retry together.
func Jittered(ctx context.Context, d time.Duration) error {
	return For(ctx, d-rand.N(d/2+1))
}

// UntilTick returns the time until the clock shows the next multiple of period. Loops that wait in this way wake at the same
// moments, and so wake an idle process once and not many times.
func UntilTick(period time.Duration) time.Duration {
	now := time.Now()
	return now.Truncate(period).Add(period).Sub(now)
}
