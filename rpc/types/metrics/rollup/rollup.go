// Package rollup downsamples a series to a few samples per interval, and interpolates between them for queries.
//
// A rollup has five columns, one per aggregate: Last, Min, Max, Sum and Count. Each column is computed from the same column at the
// next finer resolution. A downsampled sample carries the timestamp of the last raw sample that it covers.
//
// The Last column records every gap in the series as a stale marker. Queries can therefore treat the series as continuous between any
// two consecutive samples that are not stale markers, however far apart they are.
package rollup

import (
	"math"

	"github.com/prometheus/prometheus/model/histogram"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// FromRaw converts raw samples to one aggregate column, treating each sample as one interval. Only the Last column keeps histograms
// and stale markers. FromRaw may overwrite raw.
func FromRaw(column sample.Column, raw []sample.Sample) []sample.Sample {
	if column == sample.Last {
		return markGaps(raw)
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

// markGaps inserts a stale marker wherever the lookback window expires before the next sample, and after the last sample.
func markGaps(raw []sample.Sample) []sample.Sample {
	marked := make([]sample.Sample, 0, len(raw)+1)
	for i, s := range raw {
		marked = append(marked, s)
		isBeforeGap := i == len(raw)-1 || raw[i+1].T > s.T+machine.Lookback
		if isBeforeGap && !s.IsStale() {
			marked = append(marked, sample.StaleMarker(s.T+machine.Lookback))
		}
	}
	return marked
}

// Downsample aggregates the samples in finer into intervals of step milliseconds. finer holds the same column at a finer resolution. It
// appends the result to dst.
func Downsample(dst []sample.Sample, column sample.Column, finer []sample.Sample, step int64, isCounter bool) []sample.Sample {
	if column == sample.Last {
		return keepLast(dst, finer, step, isCounter)
	}

	for i, s := range finer {
		if i == 0 || finer[i-1].T/step != s.T/step {
			dst = append(dst, s)
			continue
		}
		aggregate := &dst[len(dst)-1]
		aggregate.T, aggregate.F = s.T, combine(column, aggregate.F, s.F)
	}
	return dst
}

// combine merges two values of an aggregate column. Min and Max ignore NaN, as PromQL does.
func combine(column sample.Column, a, b float64) float64 {
	switch {
	case column == sample.Sum || column == sample.Count:
		return a + b
	case math.IsNaN(a), column == sample.Min && b < a, column == sample.Max && b > a:
		return b
	}
	return a
}

// keepLast appends the last sample of each interval to dst. It also keeps the samples on both sides of each discontinuity, so that
// gaps and counter resets survive downsampling.
func keepLast(dst, finer []sample.Sample, step int64, isCounter bool) []sample.Sample {
	isAfterBreak := true
	for i, s := range finer {
		isBeforeBreak := i == len(finer)-1 || isDiscontinuous(s, finer[i+1], isCounter)
		if isAfterBreak || isBeforeBreak || finer[i+1].T/step != s.T/step {
			dst = append(dst, s)
		}
		isAfterBreak = isBeforeBreak
	}
	return dst
}

// isDiscontinuous reports whether there is a break between consecutive samples a and b: a stale marker, a switch between float and
// histogram, or a counter reset.
func isDiscontinuous(a, b sample.Sample, isCounter bool) bool {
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
