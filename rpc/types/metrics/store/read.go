package store

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/rollup"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// SeriesData holds the encoded chunks and the uncompacted samples of selected series of one metric. It decodes one series at a time, and
// is not safe for concurrent use.
type SeriesData struct {
	listed *state.Listed
	req    *state.List
	meter  Meter
	series map[uint64]*seriesData
	// peakBytes is the most memory that decoding one column has needed so far, and currentBytes is the memory used by the column
	// being decoded. Only increases of the peak are charged to the meter.
	peakBytes, currentBytes int
}

// seriesData holds the chunks of one series by downsampling level (0 is raw), and its samples from open (not yet compacted) pages.
type seriesData struct {
	chunks [machine.NumLevels][]sample.Chunk
	open   []sample.Sample
}

func newSeriesData(req *state.List, listed *state.Listed, meter Meter) *SeriesData {
	return &SeriesData{listed: listed, req: req, meter: meter, series: make(map[uint64]*seriesData)}
}

// Read loads the data of the series with the given ids. req must have WithSources set, and listed must be what Segments returned for req.
func (s *Store) Read(ctx context.Context, req *state.List, listed *state.Listed, ids []uint64, meter Meter) (*SeriesData, error) {
	const seriesCost = 256
	if err := meter(seriesCost * len(ids)); err != nil {
		return nil, err
	}

	r := newSeriesData(req, listed, meter)
	for _, id := range ids {
		r.series[id] = &seriesData{}
	}

	slices.Sort(ids)
	overlapsIDs := func(segment *state.Segment) bool {
		i, _ := slices.BinarySearch(ids, segment.MinId)
		return i < len(ids) && ids[i] <= segment.MaxId
	}
	if err := r.addSegments(ctx, overlapsIDs, s.cachedSegment, func(id uint64) *seriesData { return r.series[id] }); err != nil {
		return nil, err
	}

	listOf := func(id uint64) *[]sample.Sample {
		if p := r.series[id]; p != nil {
			return &p.open
		}
		return nil
	}

	return r, s.EachOpenPage(ctx, req.Partition, listed, func(page *pagestate.Page) (bool, error) {
		size, err := sample.DecodePage(page.Data, listOf)
		return true, cmp.Or(err, meter(2*size)) // lists grow by doubling
	})
}

// ReadCompacted is like Read, but loads all series with an ID in [minID, maxID], skips open pages and bypasses the cache.
func (s *Store) ReadCompacted(ctx context.Context, req *state.List, listed *state.Listed, minID, maxID uint64) (*SeriesData, error) {
	r := newSeriesData(req, listed, Unmetered)
	overlapsIDs := func(segment *state.Segment) bool { return segment.MaxId >= minID && segment.MinId <= maxID }
	return r, r.addSegments(ctx, overlapsIDs, s.segment, func(id uint64) *seriesData {
		if r.series[id] == nil && id >= minID && id <= maxID {
			r.series[id] = &seriesData{}
		}
		return r.series[id]
	})
}

func (s *Store) segment(ctx context.Context, row *state.Segment) ([]byte, error) {
	stored, err := s.ReadSegmentBytes(ctx, row)
	if err != nil {
		return nil, err
	}
	return s.Decompress(stored)
}

func (s *Store) cachedSegment(ctx context.Context, row *state.Segment) ([]byte, error) {
	if data, ok := s.cache.Get(string(row.Blob)).([]byte); ok {
		return data, nil
	}

	data, err := s.segment(ctx, row)
	if err == nil {
		s.cache.Put(string(row.Blob), data, cap(data))
	}
	return data, err
}

// addSegments fetches the wanted segments concurrently, and distributes their chunks to the series. seriesByID returns nil for a series
// that should be skipped.
func (r *SeriesData) addSegments(ctx context.Context, isWanted func(*state.Segment) bool, fetch func(context.Context, *state.Segment) ([]byte, error), seriesByID func(uint64) *seriesData) error {
	rows := slices.DeleteFunc(slices.Clone(r.listed.Segments), func(s *state.Segment) bool { return !isWanted(s) })
	// Order segments by the pages they came from, so that the first write wins if two samples have the same timestamp.
	slices.SortFunc(rows, func(a, b *state.Segment) int {
		return cmp.Or(cmp.Compare(a.FirstPage, b.FirstPage), cmp.Compare(a.MinTime, b.MinTime))
	})

	const concurrency, chunkCost = 8, 80
	for batch := range slices.Chunk(rows, concurrency) {
		contents, err := calls.Map(ctx, concurrency, batch, fetch)
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}

		for i, row := range batch {
			size, err := addChunks(contents[i], row.Level, seriesByID)
			if err := cmp.Or(err, r.meter(size.bytes+chunkCost*size.chunks)); err != nil {
				return err
			}
		}
	}

	return nil
}

type addedSize struct{ chunks, bytes int }

// addChunks adds the wanted chunks to their series. It copies them unless they make up most of the segment, so that a query for a
// few series does not keep every segment in memory.
func addChunks(segment []byte, level uint32, seriesByID func(uint64) *seriesData) (size addedSize, _ error) {
	var wanted []sample.Chunk
	for chunk, err := range sample.Chunks(segment) {
		if err != nil {
			return size, err
		}
		if seriesByID(chunk.ID) != nil {
			wanted, size.bytes = append(wanted, chunk), size.bytes+chunk.Size()
		}
	}

	aliasSegment := size.bytes > len(segment)/2
	for _, chunk := range wanted {
		if !aliasSegment {
			chunk = chunk.Clone()
		}
		p := seriesByID(chunk.ID)
		p.chunks[level] = append(p.chunks[level], chunk)
	}

	if size.chunks = len(wanted); aliasSegment {
		size.bytes = len(segment)
	}
	return size, nil
}

// IDs returns the IDs of the series in ascending order.
func (r *SeriesData) IDs() []uint64 { return slices.Sorted(maps.Keys(r.series)) }

// Column returns one column of a series at the requested level and time range. Rollups that are not stored yet are computed on the
// fly from finer levels.
func (r *SeriesData) Column(id uint64, column sample.Column) ([]sample.Sample, error) {
	r.currentBytes = 0
	samples, err := r.column(r.series[id], int(r.req.Level), column)
	if r.req.Level == 0 {
		sample.SetResetHints(samples)
	}
	return sample.Between(samples, r.req.From, r.req.To), err
}

func (r *SeriesData) column(p *seriesData, level int, column sample.Column) ([]sample.Sample, error) {
	if level == 0 {
		compacted, err := r.decode(p.chunks[0], sample.Last, len(p.open))
		return sample.Merge(append(compacted, p.open...)), err
	}

	stored, err := r.decode(p.chunks[level], column, 0)
	if err != nil {
		return nil, err
	}

	// Downsampling to this level is complete only before the time Rolled[level]. Ignore later samples: they belong to an unfinished
	// rollup.
	rolled := r.listed.Metric.Rolled[level]
	stored = sample.Between(sample.Merge(stored), math.MinInt64, rolled-1)
	if rolled > r.req.To {
		return stored, nil
	}

	finer, err := r.column(p, level-1, column)
	if level == 1 {
		finer = rollup.FromRaw(column, finer)
	}

	finer = sample.Between(finer, max(rolled, r.req.From), r.req.To)
	return rollup.Downsample(stored, column, finer, machine.Step(level), IsCounter(r.listed.Entry)), err
}

// decode decodes the chunks that belong to column. It preallocates capacity for extraCap additional samples.
func (r *SeriesData) decode(chunks []sample.Chunk, column sample.Column, extraCap int) ([]sample.Sample, error) {
	const typicalChunkSamples, copies = 120, 3
	samples := make([]sample.Sample, 0, extraCap+typicalChunkSamples*min(len(chunks), 8))
	for _, chunk := range chunks {
		if chunk.Column != column {
			continue
		}

		var size int
		var err error
		if samples, size, err = chunk.AppendTo(samples); err != nil {
			return nil, err
		}

		if r.currentBytes += copies * size; r.currentBytes > r.peakBytes {
			if err := r.meter(r.currentBytes - r.peakBytes); err != nil {
				return nil, err
			}
			r.peakBytes = r.currentBytes
		}
	}

	return samples, nil
}
