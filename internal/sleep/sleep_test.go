package sleep

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestForReturnsAfterDurationOrCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()

		for _, step := range []struct {
			requested, slept time.Duration
			err              error
		}{
			{-time.Second, 0, nil},
			{time.Second, time.Second, nil},
			{time.Hour, 2 * time.Second, context.DeadlineExceeded},
			{0, 0, context.DeadlineExceeded},
		} {
			start := time.Now()
			err := For(ctx, step.requested)
			if slept := time.Since(start); slept != step.slept || !errors.Is(err, step.err) {
				t.Errorf("For(%v) took %v and returned %v, want %v and %v", step.requested, slept, err, step.slept, step.err)
			}
		}
	})
}

func TestUntilPollsUntilDoneOrCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		start := time.Now()
		err := Until(ctx, time.Second, func() bool { return time.Since(start) > 1500*time.Millisecond })
		if took := time.Since(start); err != nil || took != 2*time.Second {
			t.Errorf("got %v after %v, want nil after 2s", err, took)
		}

		if err := Until(ctx, time.Second, func() bool { return false }); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v for a condition that never holds, want the context's error", err)
		}
	})
}

func TestJitteredSleepsBetweenHalfAndFullDuration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		times := make(map[time.Duration]bool)
		for range 100 {
			start := time.Now()
			err := Jittered(t.Context(), time.Second)
			slept := time.Since(start)
			if err != nil || slept < time.Second/2 || slept > time.Second {
				t.Fatalf("slept %v with error %v, want 0.5 to 1 s", slept, err)
			}
			times[slept] = true
		}

		if len(times) < 50 {
			t.Errorf("100 calls slept for only %d different times", len(times))
		}
	})
}

func TestUntilTickAlignsDifferentPeriods(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(870 * time.Millisecond) // the clock of the bubble began at a full second
		if short, long := UntilTick(250*time.Millisecond), UntilTick(time.Second); short != 130*time.Millisecond || long != short {
			t.Errorf("got %v and %v, want 130ms for both", short, long)
		}

		time.Sleep(UntilTick(time.Second))
		if next := UntilTick(time.Second); next != time.Second {
			t.Errorf("at a tick, the next one is %v away, want 1s", next)
		}
	})
}

func TestBackoffDoublesUpToMaxUntilReset(t *testing.T) {
	b := Backoff{Min: time.Second, Max: 5 * time.Second}
	for i, want := range []time.Duration{1, 2, 4, 5, 5} {
		if got := b.Next(); got != want*time.Second {
			t.Errorf("delay %d: got %v, want %v", i, got, want*time.Second)
		}
	}
	if got := b.Delay(1000); got != b.Max {
		t.Errorf("after 1000 delays: got %v, want %v", got, b.Max)
	}

	b.Reset()
	if got := b.Next(); got != b.Min {
		t.Errorf("after Reset: got %v, want %v", got, b.Min)
	}
}

func TestBackoffJitterShortensDelayByAtMostItsFraction(t *testing.T) {
	b := Backoff{Min: time.Second, Max: time.Second, Jitter: 0.25}
	seen := make(map[time.Duration]bool)
	for range 100 {
		d := b.Next()
		if d < 750*time.Millisecond || d > time.Second {
			t.Fatalf("got %v, want 750ms to 1s", d)
		}
		seen[d] = true
	}
	if len(seen) == 1 {
		t.Error("all delays are equal, want random ones")
	}
}
