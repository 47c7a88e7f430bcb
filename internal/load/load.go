// Package load generates load for benchmarks, and measures throughput and latency.
package load

import (
	"context"
	"math/bits"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// OpFunc executes one operation. caller is the index of the calling goroutine, in [0, Workload.Concurrency), and key is in [0,
// Workload.Keys).
type OpFunc func(ctx context.Context, caller, key int) error

// Workload describes the load to generate. By default it is a closed loop: each caller, a goroutine, starts its next operation when the
// previous one returns.
type Workload struct {
	Concurrency, Keys int
	Warmup, Duration  time.Duration
	// Zipf is the exponent of a Zipf key distribution. It must be greater than 1, or 0 for a uniform distribution.
	Zipf float64
	// PerSecond is the total target rate in ops/s, or 0 for no limit. With a target rate, latency is measured from an operation's
	// scheduled start, so it includes time spent behind a slow predecessor. This avoids coordinated omission.
	PerSecond float64
	// SampleEvery measures the latency of only one in SampleEvery operations. It is for operations that are faster than reading
	// the clock.
	SampleEvery int
	// IsOutcomeUnknown reports whether an error means that the outcome of the operation is unknown.
	IsOutcomeUnknown func(error) bool
	// OnBoundary, if set, is called when the warm-up ends and again when the measurement ends, unless the run is interrupted first. The
	// calls do not overlap, and Run waits for them.
	OnBoundary func(context.Context)
}

// Result is the result of a run. It does not include operations that started during the warm-up.
type Result struct {
	Ops, Errors, Unknown     uint64
	Duration                 time.Duration // shorter than Workload.Duration if ctx ended the run
	PerSecond                float64
	P50, P95, P99, P999, Max time.Duration
	SampleError              error // one of the errors
}

// Run generates the load until Workload.Duration has passed or ctx ends.
func (l Workload) Run(ctx context.Context, do OpFunc) Result {
	begin := time.Now()
	latencies := make([]histogram, min(l.Concurrency, maxHistograms))

	stats := make([]callerStats, l.Concurrency)
	var wg sync.WaitGroup
	for caller := range l.Concurrency {
		wg.Go(func() { stats[caller] = l.runCaller(ctx, begin, caller, do, &latencies[caller%len(latencies)]) })
	}

	for _, boundary := range []time.Duration{l.Warmup, l.Warmup + l.Duration} {
		if l.OnBoundary != nil && sleep.For(ctx, time.Until(begin.Add(boundary))) == nil {
			l.OnBoundary(ctx)
		}
	}
	wg.Wait()

	r := Result{Duration: max(0, min(time.Since(begin)-l.Warmup, l.Duration))}
	for i := range stats {
		t := &stats[i]
		r.Ops += t.ops
		r.Errors += t.errors
		r.Unknown += t.unknown
		r.Max = max(r.Max, t.max)

		if r.SampleError == nil {
			r.SampleError = t.lastErr
		}
	}

	var all histogram
	for i := range latencies {
		all.merge(&latencies[i])
	}

	quantile := func(q float64) time.Duration { return min(all.quantile(q), r.Max) }
	r.P50, r.P95, r.P99, r.P999 = quantile(0.50), quantile(0.95), quantile(0.99), quantile(0.999)
	if r.Duration > 0 {
		r.PerSecond = float64(r.Ops) / r.Duration.Seconds()
	}
	return r
}

// callerStats contains the results of one caller.
type callerStats struct {
	ops, errors, unknown uint64
	max                  time.Duration
	lastErr              error // the last error
}

// runCaller runs the loop of one caller.
func (l Workload) runCaller(ctx context.Context, begin time.Time, caller int, do OpFunc, h *histogram) (t callerStats) {
	measureStart := begin.Add(l.Warmup)
	measureEnd := begin.Add(l.Warmup + l.Duration)
	nextKey := l.keyGenerator(caller)

	sample := max(l.SampleEvery, 1)
	start := time.Now()
	for n := 0; ; n++ {
		switch {
		case l.PerSecond > 0:
			start = begin.Add(time.Duration((float64(n*l.Concurrency) + float64(caller)) / l.PerSecond * float64(time.Second)))
			if sleep.For(ctx, time.Until(start)) != nil {
				return t
			}
		case n%sample == 0:
			start = time.Now()
		}

		if !start.Before(measureEnd) || ctx.Err() != nil {
			return t
		}

		err := do(ctx, caller, nextKey())
		if err != nil && ctx.Err() != nil {
			return t // the run was interrupted, so this is not an error of the cluster
		}

		switch {
		case start.Before(measureStart): // warm-up
		case err == nil:
			t.ops++
			if n%sample == 0 || l.PerSecond > 0 {
				d := time.Since(start)
				h.add(d)
				t.max = max(t.max, d)
			}
		case l.IsOutcomeUnknown != nil && l.IsOutcomeUnknown(err):
			t.unknown++
			t.lastErr = err
		default:
			t.errors++
			t.lastErr = err
		}
	}
}

// keyGenerator returns a function that returns the next key.
func (l Workload) keyGenerator(caller int) func() int {
	keys := max(l.Keys, 1)
	if l.Zipf > 1 {
		z := rand.NewZipf(rand.New(rand.NewPCG(uint64(caller), 1)), l.Zipf, 1, uint64(keys-1))
		return func() int { return int(z.Uint64()) }
	}

	// Each caller goes through the keys with its own stride, which is faster than a random generator. The prime 7919
	// spreads the callers' starting points.
	key := caller * 7919 % keys
	step := 1 + 2*(caller%50)
	return func() int {
		key = (key + step) % keys
		return key
	}
}

// histogram counts latencies. Each range between two powers of two has 32 buckets, so the error of a quantile is at most about 3 %.
type histogram struct{ buckets [64 * 32]atomic.Uint64 }

// maxHistograms is the maximum number of histograms. One per caller would not fit in the CPU caches, and a single shared one
// would be contended.
const maxHistograms = 8

// bucketOf returns the index of the bucket for d, which depends on the magnitude of d and its six most significant bits.
func bucketOf(d time.Duration) int {
	v := uint64(max(d, 0))
	if v < 32 {
		return int(v)
	}
	shift := bits.Len64(v) - 6
	return (shift+1)*32 + int(v>>shift) - 32
}

// bucketUpperBound returns the largest duration in a bucket.
func bucketUpperBound(b int) time.Duration {
	if b < 32 {
		return time.Duration(b)
	}
	shift := b/32 - 1
	return time.Duration((uint64(b%32)+33)<<shift - 1)
}

func (h *histogram) add(d time.Duration) { h.buckets[bucketOf(d)].Add(1) }

func (h *histogram) merge(o *histogram) {
	for i := range o.buckets {
		h.buckets[i].Add(o.buckets[i].Load())
	}
}

// quantile returns the largest duration of the bucket that contains the quantile q.
func (h *histogram) quantile(q float64) time.Duration {
	var count, seen uint64
	for i := range h.buckets {
		count += h.buckets[i].Load()
	}

	rank := min(uint64(q*float64(count))+1, count)
	for i := range h.buckets {
		if seen += h.buckets[i].Load(); seen > 0 && seen >= rank {
			return bucketUpperBound(i)
		}
	}
	return 0 // the histogram is empty
}
