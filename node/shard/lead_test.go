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
		lag     fsm.Time
		want    time.Duration
	}{
		{2 * ms, 0, 2 * ms},
		{10 * ms, maxSweepLag, 10 * ms},
		{time.Minute, 0, 50 * ms},
		{10 * ms, maxSweepLag + 1, 0},
	} {
		if got := sweepPause(c.latency, c.lag); got != c.want {
			t.Errorf("latency %v, lag %d ms: got a pause of %v, want %v", c.latency, c.lag, got, c.want)
		}
	}
}
