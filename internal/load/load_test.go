package load

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

func TestHistogramQuantilesAreAtMost4PercentTooHigh(t *testing.T) {
	for _, d := range []time.Duration{0, 1, 31, 32, 33, 63, 64, 1000, 123456, time.Millisecond, 3 * time.Second, time.Hour} {
		top := bucketUpperBound(bucketOf(d))
		if top < d || float64(top) > float64(d)*1.04+1 {
			t.Errorf("upper bound of the bucket for %v = %v, want at most 4 percent more", d, top)
		}
	}

	var h histogram
	for i := 1; i <= 1000; i++ {
		h.add(time.Duration(i) * time.Microsecond)
	}

	if p := h.quantile(0.5); p < 500*time.Microsecond || p > 520*time.Microsecond {
		t.Errorf("quantile(0.5) = %v, want 500µs to 520µs", p)
	}
	if p := h.quantile(1); p < time.Millisecond || p > 1040*time.Microsecond {
		t.Errorf("maximum %v, want about 1ms", p)
	}
	if p := new(histogram).quantile(0.5); p != 0 {
		t.Errorf("median of an empty histogram %v, want 0", p)
	}
}

func TestRunExcludesWarmupAndReportsErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := Workload{Concurrency: 4, Keys: 10, Warmup: time.Second, Duration: 2 * time.Second}
		boom := errors.New("boom")
		r := l.Run(t.Context(), func(_ context.Context, caller, key int) error {
			time.Sleep(10 * time.Millisecond)
			if key < 0 || key >= 10 {
				t.Errorf("key = %d, want 0 to 9", key)
			}
			if caller == 3 {
				return boom
			}
			return nil
		})
		if r.Ops != 600 || r.Errors != 200 || r.PerSecond != 300 || !errors.Is(r.SampleError, boom) {
			t.Errorf("Run() = %+v, want 600 operations at 300 ops/s and 200 errors", r)
		}

		if r.P50 < 10*time.Millisecond || r.P50 > 11*time.Millisecond {
			t.Errorf("P50 = %v, want 10ms to 11ms", r.P50)
		}
	})
}

func TestInterruptedRunReturnsItsResults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()

		l := Workload{Concurrency: 1, Keys: 1, Warmup: time.Second, Duration: time.Hour}
		r := l.Run(ctx, func(ctx context.Context, _, _ int) error { return sleep.For(ctx, 400*time.Millisecond) })
		if r.Errors != 0 || r.Ops != 4 || r.PerSecond != 2 || r.Duration != 2*time.Second {
			t.Errorf("got %+v, want 4 operations in 2s and no error", r)
		}
	})
}

// If the cluster hangs for a second, the latencies must include the operations that were due in that second.
func TestFixedRateLatencyIncludesQueueingDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := 0
		l := Workload{Concurrency: 1, Keys: 1, Duration: 10 * time.Second, PerSecond: 100}
		r := l.Run(t.Context(), func(context.Context, int, int) error {
			if n++; n == 100 {
				time.Sleep(time.Second)
			}
			return nil
		})
		if r.Ops != 1000 || r.P50 > time.Millisecond || r.P95 < 400*time.Millisecond || r.Max < time.Second {
			t.Errorf("Run() = %+v, want 1000 operations whose P95 and Max include the stall", r)
		}
	})
}
