package rollup

import (
	"math"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Fill says what an Iterator yields between the samples of a column Last. Its zero value adds nothing.
type Fill struct {
	// Every is the distance between points in milliseconds.
	Every int64
	// Interpolates replaces the samples between two breaks by evenly spaced points, because rate extrapolates by their mean distance.
	// Otherwise each sample is repeated until the next one.
	Interpolates bool
	IsCounter    bool
}

// Iterator implements chunkenc.Iterator. It makes points only where a query seeks them.
type Iterator struct {
	samples []sample.Sample
	fill    Fill
	err     error

	at   sample.Sample
	kind chunkenc.ValueType
	// next is the first sample that is not before the current point, and last the last one before the break after it.
	next, last int
}

// NewIterator returns an iterator over sorted samples, or one that fails with an error.
func NewIterator(samples []sample.Sample, fill Fill, err error) *Iterator {
	return &Iterator{samples: samples, fill: fill, err: err, at: sample.Sample{T: math.MinInt64}, last: -1}
}

// Next implements chunkenc.Iterator.
func (it *Iterator) Next() chunkenc.ValueType { return it.Seek(it.at.T + 1) }

// millis keeps go vet from taking Seek for the method of io.Seeker.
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
	if it.fill.Every > 0 && it.next > 0 && !breaks(it.samples[it.next-1], it.at, it.fill.IsCounter) {
		it.at = it.between(t)
	}
	if it.at.H != nil {
		it.kind = chunkenc.ValFloatHistogram
	}
	return it.kind
}

// between returns the first point that is not before t, which is after a sample and not after the next one.
func (it *Iterator) between(t int64) sample.Sample {
	if !it.fill.Interpolates {
		repeated := it.samples[it.next-1]
		if repeated.T = machine.Floor(t+it.fill.Every-1, it.fill.Every); repeated.T < it.at.T {
			return repeated
		}
		return it.at
	}

	for it.last = max(it.last, it.next); it.last+1 < len(it.samples); it.last++ {
		if breaks(it.samples[it.last], it.samples[it.last+1], it.fill.IsCounter) {
			break
		}
	}

	// The points end with the last sample, so that the latest range has even distances too.
	end := it.samples[it.last].T
	t = end - machine.Floor(end-t, it.fill.Every)
	for it.samples[it.next].T < t {
		it.next++
	}
	return interpolate(it.samples[it.next-1], it.samples[it.next], t)
}

// interpolate returns the linear interpolation at t. It adds a fraction of the difference, because a weighted mean could round a
// constant value down, which would look like a counter reset.
func interpolate(a, b sample.Sample, t int64) sample.Sample {
	if t == b.T {
		return b
	}

	part := float64(t-a.T) / float64(b.T-a.T)
	if a.H == nil {
		if difference := b.F - a.F; !math.IsNaN(difference) && !math.IsInf(difference, 0) {
			a.F += difference * part
		}
		return sample.Sample{T: t, F: a.F}
	}

	h, _, _, err := b.H.Copy().Sub(a.H)
	if err == nil {
		h, _, _, err = h.Mul(part).Add(a.H)
	}
	if err != nil { // their buckets differ in kind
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

// AtHistogram implements chunkenc.Iterator. No sample is of this kind.
func (it *Iterator) AtHistogram(*histogram.Histogram) (int64, *histogram.Histogram) {
	return it.at.T, nil
}

// AtT implements chunkenc.Iterator.
func (it *Iterator) AtT() int64 { return it.at.T }

// AtST implements chunkenc.Iterator. Start times are not stored.
func (*Iterator) AtST() int64 { return 0 }

// Err implements chunkenc.Iterator.
func (it *Iterator) Err() error { return it.err }
