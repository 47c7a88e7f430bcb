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
		{2 * ms, 0, 20 * ms},
		{10 * ms, 0, 100 * ms},
		{time.Minute, 0, sweepEvery / 2},
		{10 * ms, maxSweepLag / 2, 50 * ms},
		{10 * ms, maxSweepLag, 0},
		{10 * ms, 100 * maxSweepLag, 0},
	} {
		if got := sweepPause(c.latency, c.lag); got != c.want {
			t.Errorf("latency %v, lag %d ms: got a pause of %v, want %v", c.latency, c.lag, got, c.want)
		}
	}
}
