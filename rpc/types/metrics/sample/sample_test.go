package sample

import (
	"encoding/hex"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

func histogramOf(offset int32, counts ...float64) *histogram.FloatHistogram {
	h := &histogram.FloatHistogram{Sum: 1.5, PositiveSpans: []histogram.Span{{Offset: offset, Length: uint32(len(counts))}}, PositiveBuckets: counts}
	for _, count := range counts {
		h.Count += count
	}
	return h
}

func exampleSamples() []Sample {
	return []Sample{{T: 1000, F: 1}, {T: 2000, F: math.NaN()}, StaleMarker(3000), {T: 4000, H: histogramOf(0, 1, 2)}, {T: 5001, F: math.Inf(-1)}}
}

// formatSamples formats samples for comparison. Floats are compared bit for bit; histograms are compacted so that span layout is
// ignored.
func formatSamples(samples []Sample) (list []string) {
	for _, s := range samples {
		if s.H == nil {
			list = append(list, fmt.Sprintf("%d %x", s.T, math.Float64bits(s.F)))
		} else {
			list = append(list, fmt.Sprint(s.T, " ", s.H.Copy().Compact(0).TestExpression()))
		}
	}
	return list
}

func pageOf(samples []Sample) []byte {
	var r Run
	for _, s := range samples {
		r.Add(7, s)
	}
	return EncodePage([]*Run{&r})
}

func segmentsOf(t testing.TB, samples []Sample) []*Segment {
	var b Builder
	if err := b.Add(7, Last, samples); err != nil {
		t.Fatal(err)
	}
	b.Finish()
	return b.Finished
}

func readPage(page []byte) (samples []Sample, err error) {
	_, err = DecodePage(page, func(uint64) *[]Sample { return &samples })
	return samples, err
}

func appendSegment(samples []Sample, segment []byte) ([]Sample, error) {
	for chunk, err := range Chunks(segment) {
		if err == nil {
			samples, _, err = chunk.AppendTo(samples)
		}
		if err != nil {
			return nil, err
		}
	}
	return samples, nil
}

func checkRoundTrips(t *testing.T, samples []Sample) {
	t.Helper()
	want := formatSamples(samples)
	if got, err := readPage(pageOf(samples)); err != nil || !slices.Equal(formatSamples(got), want) {
		t.Fatalf("a page: got %v and the error %v, want %v", formatSamples(got), err, want)
	}

	var got []Sample
	for _, s := range segmentsOf(t, samples) {
		var err error
		if got, err = appendSegment(got, s.Data); err != nil {
			t.Fatal(err)
		}
	}

	if !slices.Equal(formatSamples(got), want) {
		t.Fatalf("segments: got %v, want %v", formatSamples(got), want)
	}
}

func TestPagesAndSegmentsRoundTripExactly(t *testing.T) {
	for seed := range uint64(50) {
		rng := rand.New(rand.NewPCG(seed, 0))
		at := int64(1.8e12)
		var samples []Sample
		for range 20 {
			kind := rng.IntN(4)
			for i := range rng.IntN(100) {
				at += 1 + rng.Int64N(1<<rng.IntN(28))
				samples = append(samples, [...]Sample{
					{T: at, F: math.Float64frombits(rng.Uint64())}, {T: at, F: float64(i / 3)}, StaleMarker(at),
					{T: at, H: histogramOf(rng.Int32N(3), float64(1+i), float64(1+rng.IntN(3)))},
				}[kind])
			}
		}
		checkRoundTrips(t, samples)
	}
}

// A stored histogram with a NaN zero threshold must be read with threshold 0, so that it can be added to others.
func TestStoredNaNZeroThresholdIsReadAsZero(t *testing.T) {
	bad := histogramOf(0, 1)
	bad.ZeroThreshold = math.NaN()
	stored := []Sample{{T: 1000, H: bad}}

	read, err := readPage(pageOf(stored))
	if err != nil {
		t.Fatal(err)
	}
	if read, err = appendSegment(read, segmentsOf(t, stored)[0].Data); err != nil || len(read) != 2 {
		t.Fatalf("got %d samples and %v, want one from the page and one from the segment", len(read), err)
	}

	for _, s := range read {
		if s.H.ZeroThreshold != 0 {
			t.Fatalf("got the zero threshold %v, want 0", s.H.ZeroThreshold)
		}
		if sum, _, _, err := histogramOf(0, 1).Add(s.H); err != nil || sum.Count != 2 {
			t.Errorf("got the sum %v and %v, want the count 2", sum, err)
		}
	}
}

func TestStoredFormatsAreStable(t *testing.T) {
	checkRoundTrips(t, exampleSamples())
	fsmtest.GoldenFile(t, "page.hex", hex.EncodeToString(pageOf(exampleSamples()))+"\n")
	fsmtest.GoldenFile(t, "segment.hex", hex.EncodeToString(segmentsOf(t, exampleSamples())[0].Data)+"\n")
	fsmtest.GoldenFile(t, "labels.hex", hex.EncodeToString(AppendLabel(nil, []byte("job"), []byte("node")))+"\n")
}

func FuzzPagesAndLabels(f *testing.F) {
	f.Add(pageOf(exampleSamples()))
	f.Add(AppendLabel(nil, []byte("job"), []byte("node")))

	f.Fuzz(func(t *testing.T, stored []byte) {
		if all, err := DecodeLabels(new(labels.ScratchBuilder), "up", stored); err == nil && all.IsEmpty() {
			t.Error("the decoded labels do not include the metric name")
		}
		if samples, err := readPage(stored); err == nil && len(samples) > len(stored)/8 {
			t.Errorf("got %d samples from %d bytes", len(samples), len(stored))
		}
	})
}

// Only the chunk framing is fuzzed: blob checksums guarantee that chunk contents are intact.
func FuzzChunksOfASegment(f *testing.F) {
	f.Add(segmentsOf(f, exampleSamples())[0].Data)
	f.Fuzz(func(t *testing.T, segment []byte) {
		size := 0
		for chunk, err := range Chunks(segment) {
			if err == nil {
				size += headerSize + chunk.Size()
			}
		}

		if size > len(segment) {
			t.Errorf("got chunks totaling %d bytes from a segment of only %d bytes", size, len(segment))
		}
	})
}
