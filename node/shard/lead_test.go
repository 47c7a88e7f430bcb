package shard

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestSweepsYieldToSlowCommandsButCannotFallBehindForever(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		latency     time.Duration
		hasCommands bool
		lag         fsm.Time
		want        time.Duration
	}{
		{2 * ms, false, 0, 2 * ms},
		{2 * ms, true, 0, 12 * ms},
		{2 * ms, true, maxSweepLag / 2, 6 * ms},
		{time.Minute, true, 0, 50 * ms},
		{10 * ms, true, maxSweepLag, 0},
		{10 * ms, true, maxSweepLag + 1, 0},
	} {
		if got := sweepPause(c.latency, c.hasCommands, c.lag); got != c.want {
			t.Errorf("%+v: got a pause of %v", c, got)
		}
	}
}
