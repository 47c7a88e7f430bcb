package rollup

import (
	"math"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Fill configures the synthetic points that an Iterator yields between the downsampled samples of the Last column. The zero value
// yields only the stored samples.
type Fill struct {
	// Interval is the interval between synthetic points, in milliseconds.
	Interval int64
	// Interpolate replaces each continuous run of samples with evenly spaced, linearly interpolated points, because PromQL's rate
	// extrapolates from the mean sample interval. If Interpolate is false, each sample is repeated until the next one.
	Interpolate bool
	// IsCounter makes a decrease count as a counter reset. Nothing is filled in across a reset.
	IsCounter bool
}

// Iterator implements chunkenc.Iterator over a slice of samples. It computes synthetic points lazily, as the query seeks to them.
type Iterator struct {
	samples []sample.Sample
	fill    Fill
	err     error

	at   sample.Sample
	kind chunkenc.ValueType
	// next is the index of the first sample at or after the current point. runEnd is the index of the last sample in the same
	// continuous run, and is maintained only when interpolating.
	next, runEnd int
}

// NewIterator returns an iterator over samples, which must be sorted by time. The iterator's Err method returns err.
func NewIterator(samples []sample.Sample, fill Fill, err error) *Iterator {
	return &Iterator{samples: samples, fill: fill, err: err, at: sample.Sample{T: math.MinInt64}, runEnd: -1}
}

// Next implements chunkenc.Iterator.
func (it *Iterator) Next() chunkenc.ValueType { return it.Seek(it.at.T + 1) }

// millis is an alias that stops go vet from mistaking Seek for io.Seeker's method.
type millis = int64

// Seek implements chunkenc.Iterator.
func (it *Iterator) Seek(t millis) chunkenc.ValueType {
	if it.kind != chunkenc.ValNone && it.at.T >= t {
		return it.kind
	}

	for it.next < len(it.samples) && it.samples[it.next].T < t {
		it.next++
	}

	if it.next == len(it.samples) {
		it.kind = chunkenc.ValNone
		return it.kind
	}

	it.at = it.samples[it.next]
	it.kind = chunkenc.ValFloat
	if it.fill.Interval > 0 && it.next > 0 && !isDiscontinuous(it.samples[it.next-1], it.at, it.fill.IsCounter) {
		it.at = it.fillPoint(t)
	}
	if it.at.H != nil {
		it.kind = chunkenc.ValFloatHistogram
	}
	return it.kind
}

// fillPoint returns the first point at or after t. t must be in (samples[next-1].T, samples[next].T].
func (it *Iterator) fillPoint(t int64) sample.Sample {
	if !it.fill.Interpolate {
		repeated := it.samples[it.next-1]
		if repeated.T = machine.Floor(t+it.fill.Interval-1, it.fill.Interval); repeated.T < it.at.T {
			return repeated
		}
		return it.at
	}

	for it.runEnd = max(it.runEnd, it.next); it.runEnd+1 < len(it.samples); it.runEnd++ {
		if isDiscontinuous(it.samples[it.runEnd], it.samples[it.runEnd+1], it.fill.IsCounter) {
			break
		}
	}

	// Align the points to the run's last sample, so that the most recent range is evenly spaced too.
	end := it.samples[it.runEnd].T
	t = end - machine.Floor(end-t, it.fill.Interval)
	for it.samples[it.next].T < t {
		it.next++
	}
	return interpolate(it.samples[it.next-1], it.samples[it.next], t)
}

// interpolate returns the linear interpolation at t. It computes a + (b-a)*fraction instead of a weighted mean. Rounding in a weighted
// mean could make a constant value decrease, which would look like a counter reset.
func interpolate(a, b sample.Sample, t int64) sample.Sample {
	if t == b.T {
		return b
	}

	fraction := float64(t-a.T) / float64(b.T-a.T)
	if a.H == nil {
		if difference := b.F - a.F; !math.IsNaN(difference) && !math.IsInf(difference, 0) {
			a.F += difference * fraction
		}
		return sample.Sample{T: t, F: a.F}
	}

	h, _, _, err := b.H.Copy().Sub(a.H)
	if err == nil {
		h, _, _, err = h.Mul(fraction).Add(a.H)
	}
	if err != nil { // the bucket schemas are incompatible
		return sample.Sample{T: t, H: a.H}
	}

	h.CounterResetHint = b.H.CounterResetHint
	return sample.Sample{T: t, H: h}
}

// At implements chunkenc.Iterator.
func (it *Iterator) At() (int64, float64) { return it.at.T, it.at.F }

// AtFloatHistogram implements chunkenc.Iterator.
func (it *Iterator) AtFloatHistogram(into *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	if into == nil {
		return it.at.T, it.at.H.Copy()
	}
	it.at.H.CopyTo(into)
	return it.at.T, into
}

// AtHistogram implements chunkenc.Iterator. It returns nil, because all histograms are stored as float histograms.
func (it *Iterator) AtHistogram(*histogram.Histogram) (int64, *histogram.Histogram) {
	return it.at.T, nil
}

// AtT implements chunkenc.Iterator.
func (it *Iterator) AtT() int64 { return it.at.T }

// AtST implements chunkenc.Iterator. Start times are not stored.
func (*Iterator) AtST() int64 { return 0 }

// Err implements chunkenc.Iterator.
func (it *Iterator) Err() error { return it.err }
