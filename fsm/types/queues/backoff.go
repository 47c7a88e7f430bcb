package queues

import (
	"cmp"

	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// mergeBackoff returns b with the fields that it lacks taken from defaults. Both may be nil, and neither is changed.
func mergeBackoff(b, defaults *state.Backoff) *state.Backoff {
	if b == nil || defaults == nil {
		return cmp.Or(b, defaults)
	}
	return &state.Backoff{
		InitialMs: cmp.Or(b.InitialMs, defaults.InitialMs), Multiplier: cmp.Or(b.Multiplier, defaults.Multiplier),
		MaxMs: cmp.Or(b.MaxMs, defaults.MaxMs), Jitter: cmp.Or(b.Jitter, defaults.Jitter),
	}
}

// fullBackoff returns b with all fields set.
func fullBackoff(b *state.Backoff) *state.Backoff {
	return mergeBackoff(b, &state.Backoff{
		InitialMs: new(int64(1000)), Multiplier: new(2.0), MaxMs: new(max(3_600_000, b.GetInitialMs())), Jitter: new(0.2),
	})
}

// backoffDelay returns the milliseconds to wait after an attempt has failed. It only multiplies floats: math.Pow and
// fused multiply-add give different results on different processors.
func backoffDelay(b *state.Backoff, attempt, random uint32) int64 {
	b = fullBackoff(b)
	delay, factor := float64(*b.InitialMs), *b.Multiplier
	for n := attempt - 1; n > 0 && delay > 0; n /= 2 {
		if n%2 == 1 {
			delay *= factor
		}
		factor *= factor
	}
	delay = min(delay, float64(*b.MaxMs))
	return int64(delay) + int64(delay*b.GetJitter()*float64(random)*0x1p-32)
}
