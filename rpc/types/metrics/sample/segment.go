package sample

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"iter"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// Column identifies the aggregate that a chunk holds. The numeric values are part of the stored format.
type Column uint8

// The columns of a downsampled series. Raw samples are stored in the column Last.
const (
	Last Column = iota
	Min
	Max
	Sum
	Count
	NumColumns // the number of columns
)

// A segment is a sequence of chunks, sorted by series ID. Each chunk is stored as its series ID, column and encoding (the header),
// followed by the length-prefixed data in chunkenc format.
const headerSize = 8 + 1 + 1

const (
	// segmentSize is the size at which a segment is full. It is chosen so that a segment usually fits in one blob block.
	segmentSize = 120 << 10
	// maxChunkSamples is the maximum number of samples in a chunk. A series usually has fewer than this in one compaction, so it needs
	// only one chunk.
	maxChunkSamples = 240
	// maxChunkBuckets limits the decoded size of a histogram chunk, in which every histogram is widened to the union of all buckets.
	maxChunkBuckets = 256 << 10
)

// Segment is a segment before compression.
type Segment struct {
	Data             []byte
	MinTime, MaxTime int64
	MinID, MaxID     uint64
}

// Builder encodes samples into segments. Its zero value is ready to use.
type Builder struct {
	// Finished holds the finished segments. The caller may remove segments from the slice once it has consumed them.
	Finished []*Segment
	open     *Segment
}

// Add adds the sorted samples of a series. Series must be added in the order of their IDs.
func (b *Builder) Add(id uint64, column Column, samples []Sample) error {
	for len(samples) > 0 {
		chunk, n, err := encodeChunk(samples)
		if err != nil {
			return fmt.Errorf("encode a chunk: %w", err)
		}
		if b.open == nil {
			b.open = &Segment{MinTime: samples[0].T, MaxTime: samples[0].T, MinID: id}
		}

		s := b.open
		s.MinTime = min(s.MinTime, samples[0].T)
		s.MaxTime = max(s.MaxTime, samples[n-1].T)
		s.MaxID = id

		s.Data = append(binary.LittleEndian.AppendUint64(s.Data, id), byte(column), byte(chunk.Encoding()))
		s.Data = append(binary.AppendUvarint(s.Data, uint64(len(chunk.Bytes()))), chunk.Bytes()...)
		if len(s.Data) >= segmentSize {
			b.Finish()
		}
		samples = samples[n:]
	}

	return nil
}

// Finish appends the segment under construction, if any, to Finished.
func (b *Builder) Finish() {
	if b.open != nil {
		b.Finished = append(b.Finished, b.open)
		b.open = nil
	}
}

// encodeChunk encodes as many leading samples as fit into one chunk, and returns their number as n.
func encodeChunk(samples []Sample) (_ chunkenc.Chunk, n int, _ error) {
	samples = samples[:min(len(samples), maxChunkSamples)]
	if samples[0].H != nil {
		return encodeHistograms(samples)
	}

	chunk := chunkenc.NewXOR2Chunk()
	appender, err := chunk.Appender()
	for ; err == nil && n < len(samples) && samples[n].H == nil; n++ {
		appender.Append(0, samples[n].T, samples[n].F)
	}
	return chunk, n, err
}

func encodeHistograms(samples []Sample) (chunk chunkenc.Chunk, n int, _ error) {
	chunk = chunkenc.NewFloatHistogramChunk()
	appender, err := chunk.Appender()
	for width := 0; err == nil && n < len(samples) && samples[n].H != nil; n++ {
		h := samples[n].H.Copy() // the appender adds buckets to it
		if buckets := len(h.PositiveBuckets) + len(h.NegativeBuckets); h.CounterResetHint == histogram.GaugeType {
			width += buckets
		} else {
			width = max(width, buckets) // until it is reset, a counter histogram keeps all its earlier buckets
		}

		if n*width > maxChunkBuckets {
			break
		}

		var other chunkenc.Chunk
		var isRecoded bool
		other, isRecoded, appender, err = appender.AppendFloatHistogram(nil, 0, samples[n].T, h, false)
		if other != nil && !isRecoded { // this sample starts a new chunk
			break
		}
		if other != nil {
			chunk = other
		}
	}

	return chunk, n, err
}

// Chunk holds consecutive encoded samples of one column of one series.
type Chunk struct {
	ID       uint64
	Column   Column
	encoding chunkenc.Encoding
	data     []byte
}

// Chunks iterates over the chunks of a segment. The chunks alias the segment's memory.
func Chunks(segment []byte) iter.Seq2[Chunk, error] {
	return func(yield func(Chunk, error) bool) {
		for len(segment) > 0 {
			size, n := binary.Uvarint(segment[min(headerSize, len(segment)):])
			if n <= 0 || size > uint64(len(segment)-headerSize-n) {
				yield(Chunk{}, ErrCorrupt)
				return
			}

			data := segment[headerSize+n:]
			if !yield(Chunk{binary.LittleEndian.Uint64(segment), Column(segment[8]), chunkenc.Encoding(segment[9]), data[:size]}, nil) {
				return
			}
			segment = data[size:]
		}
	}
}

// Size returns the size of the encoded samples in bytes.
func (c Chunk) Size() int { return len(c.data) }

// Clone returns a chunk that does not share the memory of its segment.
func (c Chunk) Clone() Chunk {
	c.data = bytes.Clone(c.data)
	return c
}

// AppendTo decodes the chunk and appends its samples to samples. It also returns their memory use in bytes.
func (c Chunk) AppendTo(samples []Sample) (_ []Sample, size int, _ error) {
	chunk, err := chunkenc.FromData(c.encoding, c.data)
	if err != nil {
		return nil, 0, ErrCorrupt
	}

	it := chunk.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		var s Sample
		if kind == chunkenc.ValFloat {
			s.T, s.F = it.At()
		} else {
			s.T, s.H = it.AtFloatHistogram(nil)
			ClearResetHint(s.H)
			repairZeroThreshold(s.H)
		}
		samples, size = append(samples, s), size+s.Size()
	}

	if it.Err() != nil {
		return nil, 0, ErrCorrupt
	}
	return samples, size, nil
}

// ClearResetHint clears the counter reset hint, so that readers detect resets themselves. A late sample can land between a
// histogram and its predecessor, which would invalidate the hint.
func ClearResetHint(h *histogram.FloatHistogram) {
	if h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
}
