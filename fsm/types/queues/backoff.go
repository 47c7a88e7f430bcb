package queues

import (
	"cmp"

	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// mergeBackoff returns b with its unset fields filled in from defaults. Both may be nil, and neither is changed.
func mergeBackoff(b, defaults *state.Backoff) *state.Backoff {
	if b == nil || defaults == nil {
		return cmp.Or(b, defaults)
	}

	return &state.Backoff{
		InitialMs: cmp.Or(b.InitialMs, defaults.InitialMs), Multiplier: cmp.Or(b.Multiplier, defaults.Multiplier),
		MaxMs: cmp.Or(b.MaxMs, defaults.MaxMs), Jitter: cmp.Or(b.Jitter, defaults.Jitter),
	}
}

// fullBackoff returns b with its unset fields filled in from the built-in defaults.
func fullBackoff(b *state.Backoff) *state.Backoff {
	return mergeBackoff(b, &state.Backoff{
		InitialMs: new(int64(1000)), Multiplier: new(2.0), MaxMs: new(max(3_600_000, b.GetInitialMs())), Jitter: new(0.2),
	})
}

// backoffDelay returns the exponential backoff, in milliseconds, after the given attempt (counted from 1) has failed. random
// selects the jitter. If capJitter is set, the delay stays within MaxMs even with the jitter added.
//
// It computes the power by repeated squaring, because math.Pow and fused multiply-add give different results on different
// processors, and all replicas must compute the same delay.
func backoffDelay(b *state.Backoff, attempt, random uint32, capJitter bool) int64 {
	b = fullBackoff(b)
	delay := float64(*b.InitialMs)
	factor := *b.Multiplier
	for n := attempt - 1; n > 0 && delay > 0; n /= 2 {
		if n%2 == 1 {
			delay *= factor
		}
		factor *= factor
	}

	maxDelay := float64(*b.MaxMs)
	if capJitter { // leave room for the jitter
		maxDelay /= 1 + b.GetJitter()
	}

	delay = min(delay, maxDelay)
	return int64(delay) + int64(delay*b.GetJitter()*float64(random)*0x1p-32)
}

// delayAfterExpiry returns the retry delay of a task whose lease has expired. The leases of a crashed worker expire together, so
// each task gets a different jitter. A poison task that caused the crash is then not retried together with the others.
func (q *queue) delayAfterExpiry(t *state.Task) int64 {
	if !q.atRulesLevel() || t.TtrMs != 0 { // beanstalk jobs are ready at once
		return 0
	}
	const goldenRatio = 0x9e3779b97f4a7c15 // Fibonacci hashing: spreads consecutive ids evenly
	random := uint32((t.Id >> 16) * uint64(t.Fence) * goldenRatio >> 32)
	return max(t.Lease.ExpiresAt+backoffDelay(t.Backoff, Attempt(t), random, true)-q.now, 0)
}
