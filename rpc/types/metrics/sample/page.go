package sample

import (
	"encoding/binary"
	"math"

	"github.com/prometheus/prometheus/prompb"
)

// A page holds newly written samples. It is encoded as a format byte followed by runs (see Run). A run is a sample count followed by one
// record per sample. A record holds the series ID, a varint and the value. The varint is the timestamp delta shifted left by one, with the
// low bit set for a histogram. The value is either the bits of a float64 or a length-prefixed prompb.Histogram.
const pageFormat = 1

// Run holds the encoded samples that one write request adds to one metric. Its zero value is empty.
type Run struct {
	// MinTime is the earliest timestamp in the run.
	MinTime int64

	count    int
	previous int64
	records  []byte
}

// Add adds a sample.
func (r *Run) Add(id uint64, s Sample) {
	if r.count == 0 || s.T < r.MinTime {
		r.MinTime = s.T
	}

	taggedDelta := 2 * (s.T - r.previous)
	r.count++
	r.previous = s.T
	r.records = binary.LittleEndian.AppendUint64(r.records, id)

	if s.H == nil {
		r.records = binary.LittleEndian.AppendUint64(binary.AppendVarint(r.records, taggedDelta), math.Float64bits(s.F))
		return
	}

	message := prompb.FromFloatHistogram(0, s.H)
	encoded, _ := message.Marshal() // cannot fail
	r.records = append(binary.AppendUvarint(binary.AppendVarint(r.records, taggedDelta+1), uint64(len(encoded))), encoded...)
}

// Grow preallocates space for the given number of float samples.
func (r *Run) Grow(values int) {
	const typicalRecordBytes, firstTimestampBytes = 18, 8
	r.records = append(make([]byte, 0, len(r.records)+values*typicalRecordBytes+firstTimestampBytes), r.records...)
}

// Size returns an upper bound on the bytes that the run adds to a page.
func (r *Run) Size() int { return len(r.records) + binary.MaxVarintLen32 }

// EncodePage encodes runs as a page.
func EncodePage(runs []*Run) []byte {
	size := 1
	for _, r := range runs {
		size += r.Size()
	}

	page := append(make([]byte, 0, size), pageFormat)
	for _, r := range runs {
		page = append(binary.AppendUvarint(page, uint64(r.count)), r.records...)
	}
	return page
}

// DecodePage decodes a page and appends each sample to the slice that listOf returns for its series ID. If listOf returns nil, the
// sample is skipped. DecodePage returns the memory used by the appended samples, in bytes.
func DecodePage(page []byte, listOf func(id uint64) *[]Sample) (size int, _ error) {
	if len(page) == 0 || page[0] != pageFormat {
		return 0, ErrCorrupt
	}

	for rest := page[1:]; len(rest) > 0; {
		count, n := binary.Uvarint(rest)
		if n <= 0 {
			return 0, ErrCorrupt
		}

		rest = rest[n:]
		var r record
		for range count {
			if rest = r.read(rest); rest == nil {
				return 0, ErrCorrupt
			}

			list := listOf(r.id)
			if list == nil {
				continue
			}

			s, err := r.sample()
			if err != nil {
				return 0, err
			}
			*list, size = append(*list, s), size+s.Size()
		}
	}

	return size, nil
}

// record is one sample of a page, with its value still encoded.
type record struct {
	id          uint64
	time        int64
	isHistogram bool
	value       []byte
}

// read decodes the next record of a run from b into r. It returns the remaining bytes, or nil if the record is corrupt.
func (r *record) read(b []byte) (rest []byte) {
	const idSize, floatSize = 8, 8
	if len(b) <= idSize {
		return nil
	}

	taggedDelta, n := binary.Varint(b[idSize:])
	if n <= 0 {
		return nil
	}

	r.id = binary.LittleEndian.Uint64(b)
	r.time += taggedDelta >> 1
	r.isHistogram = taggedDelta&1 == 1
	b = b[idSize+n:]
	size := uint64(floatSize)

	if r.isHistogram {
		if size, n = binary.Uvarint(b); n <= 0 {
			return nil
		}
		b = b[n:]
	}

	if size > uint64(len(b)) {
		return nil
	}

	r.value = b[:size]
	return b[size:]
}

func (r *record) sample() (Sample, error) {
	if !r.isHistogram {
		return Sample{T: r.time, F: math.Float64frombits(binary.LittleEndian.Uint64(r.value))}, nil
	}

	var message prompb.Histogram
	if message.Unmarshal(r.value) != nil {
		return Sample{}, ErrCorrupt
	}

	h := message.ToFloatHistogram()
	repairZeroThreshold(h)
	return Sample{T: r.time, H: h}, nil
}
