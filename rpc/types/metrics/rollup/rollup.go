// Package rollup downsamples a series to a few samples per interval, and interpolates between them for queries.
//
// Each column is made from the same column of the next finer level. A sample of a rollup has the time of the last raw sample that
// it covers. In the column Last, a stale marker stands for each gap, so a series has no gap between any other two samples.
package rollup

import (
	"math"

	"github.com/prometheus/prometheus/model/histogram"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// FromRaw returns the column for raw samples, each of which is an interval of its own. It may change raw.
func FromRaw(column sample.Column, raw []sample.Sample) []sample.Sample {
	if column == sample.Last {
		return withGaps(raw)
	}

	values := raw[:0]
	for _, s := range raw {
		if s.H != nil || s.IsStale() {
			continue
		}
		if column == sample.Count {
			s.F = 1
		}
		values = append(values, s)
	}

	return values
}

// withGaps adds a marker wherever an instant query would cease to find a sample.
func withGaps(raw []sample.Sample) []sample.Sample {
	marked := make([]sample.Sample, 0, len(raw)+1)
	for i, s := range raw {
		marked = append(marked, s)
		isBeforeGap := i == len(raw)-1 || raw[i+1].T > s.T+machine.Lookback
		if isBeforeGap && !s.IsStale() {
			marked = append(marked, sample.Stale(s.T+machine.Lookback))
		}
	}
	return marked
}

// Reduce appends the column for intervals of a length, given the same column of shorter intervals.
func Reduce(dst []sample.Sample, column sample.Column, finer []sample.Sample, step int64, isCounter bool) []sample.Sample {
	if column == sample.Last {
		return keepLast(dst, finer, step, isCounter)
	}

	for i, s := range finer {
		if i == 0 || finer[i-1].T/step != s.T/step {
			dst = append(dst, s)
			continue
		}
		sum := &dst[len(dst)-1]
		sum.T, sum.F = s.T, combine(column, sum.F, s.F)
	}
	return dst
}

// combine ignores NaN in a minimum or a maximum, as PromQL does.
func combine(column sample.Column, a, b float64) float64 {
	switch {
	case column == sample.Sum || column == sample.Count:
		return a + b
	case math.IsNaN(a), column == sample.Min && b < a, column == sample.Max && b > a:
		return b
	}
	return a
}

// keepLast appends the last sample of each interval, and the samples on both sides of each break.
func keepLast(dst, finer []sample.Sample, step int64, isCounter bool) []sample.Sample {
	isAfterBreak := true
	for i, s := range finer {
		isBeforeBreak := i == len(finer)-1 || breaks(s, finer[i+1], isCounter)
		if isAfterBreak || isBeforeBreak || finer[i+1].T/step != s.T/step {
			dst = append(dst, s)
		}
		isAfterBreak = isBeforeBreak
	}
	return dst
}

// breaks reports whether a series ends, begins, changes its kind or is reset between two samples.
func breaks(a, b sample.Sample, isCounter bool) bool {
	switch {
	case a.IsStale() || b.IsStale() || (a.H == nil) != (b.H == nil):
		return true
	case a.H == nil:
		return isCounter && b.F < a.F
	}
	return b.H.CounterResetHint != histogram.GaugeType && b.H.DetectReset(a.H)
}

// Average divides sums by their counts, in place.
func Average(sums, counts []sample.Sample) []sample.Sample {
	sums = sums[:min(len(sums), len(counts))]
	for i := range sums {
		sums[i].F /= counts[i].F
	}
	return sums
}
