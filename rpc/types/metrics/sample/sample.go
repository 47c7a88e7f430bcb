// Package sample defines samples and the storage encodings of samples and labels. A page holds newly written samples in arrival
// order. A segment holds compacted samples as Prometheus chunks, sorted by series.
package sample

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// ErrCorrupt means that stored bytes cannot be decoded.
var ErrCorrupt = errors.New("the stored samples are damaged")

// Sample is a timestamped float value or native histogram.
type Sample struct {
	// T is in milliseconds since 1970.
	T int64
	// F is used only if H is nil. Its exact bits must be preserved, because the stale marker is a specific NaN.
	F float64
	// H must not be changed, except by SetResetHints.
	H *histogram.FloatHistogram
}

// FixedSize is the in-memory size of a Sample, excluding its histogram, in bytes.
const FixedSize = 24

// Size returns the sample's memory use in bytes.
func (s Sample) Size() int {
	if s.H == nil {
		return FixedSize
	}
	return FixedSize + s.H.Size()
}

// StaleMarker returns a Prometheus stale marker, which marks the end of a series at time t.
func StaleMarker(t int64) Sample { return Sample{T: t, F: math.Float64frombits(value.StaleNaN)} }

// IsValidZeroThreshold reports whether threshold is a valid zero threshold for a histogram. Prometheus' Validate does not check this, and
// its histogram addition loops forever on NaN.
func IsValidZeroThreshold(threshold float64) bool { return threshold >= 0 && !math.IsInf(threshold, 1) }

// repairZeroThreshold sets a decoded histogram's zero threshold to 0 if it is invalid. Histograms written at feature level 13 can have
// such a threshold.
func repairZeroThreshold(h *histogram.FloatHistogram) {
	if !IsValidZeroThreshold(h.ZeroThreshold) {
		h.ZeroThreshold = 0
	}
}

// IsStale reports whether s is a stale marker.
func (s Sample) IsStale() bool { return s.H == nil && value.IsStaleNaN(s.F) }

// Merge sorts samples by time and deduplicates them in place. If timestamps are equal, the first sample wins.
func Merge(samples []Sample) []Sample {
	byTime := func(a, b Sample) int { return cmp.Compare(a.T, b.T) }
	if inject.On(inject.LaterWriteWins) {
		slices.Reverse(samples)
	}
	if !slices.IsSortedFunc(samples, byTime) {
		slices.SortStableFunc(samples, byTime)
	}
	return slices.CompactFunc(samples, func(a, b Sample) bool { return a.T == b.T })
}

// Search returns the index of the first sample at or after t. samples must be sorted.
func Search(samples []Sample, t int64) int {
	i, _ := slices.BinarySearchFunc(samples, t, func(s Sample, t int64) int { return cmp.Compare(s.T, t) })
	return i
}

// Between returns the subslice of samples with timestamps in [from, to]. samples must be sorted.
func Between(samples []Sample, from, to int64) []Sample {
	samples = samples[Search(samples, from):]
	return samples[:Search(samples, to+1)]
}

// SetResetHints sets the NotCounterReset hint on each counter histogram that follows its predecessor without a reset, as Prometheus'
// storage does. samples must be sorted.
func SetResetHints(samples []Sample) {
	for i := 1; i < len(samples); i++ {
		previous := samples[i-1].H
		h := samples[i].H
		if previous == nil || h == nil || previous.CounterResetHint == histogram.GaugeType {
			continue
		}
		if h.CounterResetHint == histogram.UnknownCounterReset && !h.DetectReset(previous) {
			h.CounterResetHint = histogram.NotCounterReset
		}
	}
}
