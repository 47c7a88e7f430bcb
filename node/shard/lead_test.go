package shard

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestSweepsYieldToSlowCommandsButCannotFallBehindForever(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		latency time.Duration
		isLong  bool
		lag     fsm.Time
		want    time.Duration
	}{
		{2 * ms, false, 0, 2 * ms},
		{2 * ms, true, 0, 12 * ms},
		{2 * ms, true, maxSweepLag / 2, 6 * ms},
		{time.Minute, true, 0, 50 * ms},
		{10 * ms, true, maxSweepLag, 0},
		{10 * ms, true, maxSweepLag + 1, 0},
	} {
		if got := sweepPause(c.latency, c.isLong, c.lag); got != c.want {
			t.Errorf("%+v: got a pause of %v", c, got)
		}
	}
}

func TestOnlyRowsThatExpiredBeforeTheSweepFellBehindAreABurst(t *testing.T) {
	var burst expiryBurst
	for _, step := range []struct {
		what     string
		now, lag fsm.Time
		want     bool
	}{
		{"on time", 10_000, 500, false},
		{"fallen behind", 11_000, 1000, true},
		{"still at the same rows", 60_000, 50_000, true},
		{"at rows that expired meanwhile", 61_000, 49_000, false},
		{"catching up", 70_000, 5000, false},
		{"caught up", 80_000, 0, false},
		{"the next burst", 90_000, 2000, true},
	} {
		if got := burst.observe(step.now, step.lag); got != step.want {
			t.Errorf("%s: got %t, want %t", step.what, got, step.want)
		}
	}
}
