package metrics

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// maxScannedBytes limits the bytes that a query scans, including rows that do not match.
const maxScannedBytes = 1 << 20

// readMetric returns a metric's row, its index entry and the end of its page log. The result is empty if the metric does not exist.
func readMetric(v *fsm.View, req *state.Ref) (*state.Listed, error) {
	m, err := metrics.GetNoCopy(v, string(req.Partition))
	if err != nil || m == nil {
		return &state.Listed{}, err
	}

	e, entryErr := entries.GetNoCopy(v, entryKey(m, req.Partition))
	head, headErr := pages.Head(v, req.Partition)
	return &state.Listed{Metric: m, Entry: e, End: head.GetNext(), Era: head.GetEra()}, cmp.Or(entryErr, headErr)
}

// listSegments returns one batch of the segments at req.Level that overlap the requested time range. With req.WithSources, it also
// returns the finer segments needed to compute the part of the range that has not been downsampled yet.
func listSegments(v *fsm.View, req *state.List) (*state.Listed, error) {
	resp, err := readMetric(v, &state.Ref{Partition: req.Partition})
	if err != nil || resp.Metric == nil || req.Level >= NumLevels {
		return resp, err
	}

	m := resp.Metric
	targetLevel := int(req.Level)
	scanned := 0
	scope := generationPrefix(req.Partition, m.Generation)
	level := targetLevel
	if req.WithSources {
		level = 0
	}

	for ; level <= targetLevel && resp.Next == nil && err == nil; level++ {
		from, maxSpan := req.From, max(BlockDuration(level), m.Longest)
		if level < targetLevel { // include earlier samples, which are needed to detect a gap at the start of a rollup
			from = max(from, m.Rolled[level+1]) - Lookback
		}

		// Keys are ordered by MaxTime, so the scan can stop once even a segment of the maximum span would start after req.To.
		first := segmentKey(scope, &state.Segment{Level: uint32(level), MaxTime: max(from, 0)})
		err = segments.EachIn(v, first[:len(scope)+levelSize], max(first, string(req.After)), func(key string, s *state.Segment) bool {
			if s.MinTime <= req.To {
				resp.Segments = append(resp.Segments, s)
			}
			if scanned += s.SizeVT(); scanned >= maxScannedBytes {
				resp.Next = []byte(key)
			}
			return resp.Next == nil && s.MaxTime-maxSpan <= req.To
		})
	}

	return resp, err
}

// listSeries returns one batch of the series that may have samples between req.From and req.To, which are in hours.
func listSeries(v *fsm.View, req *state.List) (*state.Listed, error) {
	resp, err := readMetric(v, &state.Ref{Partition: req.Partition})
	if err != nil || resp.Metric == nil {
		return resp, err
	}

	scanned := 0
	err = series.EachIn(v, generationPrefix(req.Partition, resp.Metric.Generation), string(req.After), func(key string, s *state.Series) bool {
		if int64(s.LastHour) >= req.From && int64(s.FirstHour) <= req.To {
			resp.Series = append(resp.Series, s)
		}
		if scanned += s.SizeVT(); scanned >= maxScannedBytes {
			resp.Next = []byte(key)
		}
		return resp.Next == nil
	})

	return resp, err
}

// listNames returns one batch of the metrics in req.Database, or in all databases if req.Database is empty.
func listNames(v *fsm.View, req *state.ListNames) (*state.Names, error) {
	resp := &state.Names{}
	scanned := 0
	var rowErr error
	err := entries.EachIn(v, string(req.Database), string(req.After), func(key string, e *state.Entry) bool {
		var m *state.Metric
		if m, rowErr = metrics.GetNoCopy(v, key[DatabaseIDSize:]); m == nil {
			return rowErr == nil
		}

		named := &state.Named{
			Partition: []byte(key[DatabaseIDSize:]), Entry: e, FirstHour: m.FirstHour, LastHour: m.LastHour,
			ActiveSeries: ActiveSeries(m, HourOf(int64(v.Now()))),
		}

		if req.WithBytes {
			var extraScanned int
			if named.Bytes, extraScanned, rowErr = usedBytes(v, named.Partition, m); rowErr != nil {
				return false
			}
			scanned += extraScanned
		}

		resp.Metrics = append(resp.Metrics, named)
		if scanned += named.SizeVT(); scanned >= maxScannedBytes/4 {
			resp.Next = []byte(key)
		}
		return resp.Next == nil
	})

	return resp, cmp.Or(err, rowErr)
}
