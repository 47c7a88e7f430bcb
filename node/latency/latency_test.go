package latency

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestMeterIgnoresBriefLatencySpikes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		const fast, long = time.Millisecond, 200 * time.Millisecond
		for _, step := range []struct {
			seconds int
			syncs   []time.Duration
			want    time.Duration
		}{
			{20, []time.Duration{long, fast, long}, fast}, {4, []time.Duration{long}, fast}, {1, []time.Duration{long}, long},
			{60, nil, long}, {5, []time.Duration{fast}, fast},
		} {
			for range step.seconds {
				time.Sleep(time.Second)
				for _, took := range step.syncs {
					m.Observe(took)
				}
			}

			if got := m.Typical(); got != step.want {
				t.Errorf("after %d s with the syncs %v: got %v, want %v", step.seconds, step.syncs, got, step.want)
			}
		}
	})
}
