package metrics

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// maxScanned limits the bytes that a query scans, including rows that do not match.
const maxScanned = 1 << 20

func readMetric(v *fsm.View, req *state.Ref) (*state.Listed, error) {
	m, err := metrics.Borrow(v, string(req.Partition))
	if err != nil || m == nil {
		return &state.Listed{}, err
	}

	e, entryErr := entries.Borrow(v, entryKey(m, req.Partition))
	head, headErr := pages.Head(v, req.Partition)
	return &state.Listed{Metric: m, Entry: e, End: head.GetNext(), Era: head.GetEra()}, cmp.Or(entryErr, headErr)
}

func listSegments(v *fsm.View, req *state.List) (*state.Listed, error) {
	found, err := readMetric(v, &state.Ref{Partition: req.Partition})
	if err != nil || found.Metric == nil || req.Level >= Levels {
		return found, err
	}

	m := found.Metric
	top := int(req.Level)
	scanned := 0
	scope := scopeOf(req.Partition, m.Generation)
	level := top

	if req.WithSources {
		level = 0
	}

	for ; level <= top && found.Next == nil && err == nil; level++ {
		from, longest := req.From, max(Block(level), m.Longest)
		if level < top { // gaps at the beginning of a rollup depend on the samples before it
			from = max(from, m.Rolled[level+1]) - Lookback
		}

		first := segmentKey(scope, &state.Segment{Level: uint32(level), MaxTime: max(from, 0)})
		err = eachIn(v, segments, first[:len(scope)+levelSize], max(first, string(req.After)), func(key string, s *state.Segment) bool {
			if s.MinTime <= req.To {
				found.Segments = append(found.Segments, s)
			}
			if scanned += s.SizeVT(); scanned >= maxScanned {
				found.Next = []byte(key)
			}
			return found.Next == nil && s.MaxTime-longest <= req.To
		})
	}

	return found, err
}

func listSeries(v *fsm.View, req *state.List) (*state.Listed, error) {
	found, err := readMetric(v, &state.Ref{Partition: req.Partition})
	if err != nil || found.Metric == nil {
		return found, err
	}

	scanned := 0
	err = eachIn(v, series, scopeOf(req.Partition, found.Metric.Generation), string(req.After), func(key string, s *state.Series) bool {
		if int64(s.LastHour) >= req.From && int64(s.FirstHour) <= req.To {
			found.Series = append(found.Series, s)
		}
		if scanned += s.SizeVT(); scanned >= maxScanned {
			found.Next = []byte(key)
		}
		return found.Next == nil
	})

	return found, err
}

func listNames(v *fsm.View, req *state.ListNames) (*state.Names, error) {
	found := &state.Names{}
	scanned := 0
	var problem error
	err := eachIn(v, entries, string(req.Database), string(req.After), func(key string, e *state.Entry) bool {
		var m *state.Metric
		if m, problem = metrics.Borrow(v, key[DatabaseSize:]); m == nil {
			return problem == nil
		}

		named := &state.Named{
			Partition: []byte(key[DatabaseSize:]), Entry: e, FirstHour: m.FirstHour, LastHour: m.LastHour,
			ActiveSeries: ActiveSeries(m, HourOf(int64(v.Now()))),
		}

		if req.WithBytes {
			var more int
			if named.Bytes, more, problem = usedBytes(v, named.Partition, m); problem != nil {
				return false
			}
			scanned += more
		}

		found.Metrics = append(found.Metrics, named)
		if scanned += named.SizeVT(); scanned >= maxScanned/4 {
			found.Next = []byte(key)
		}
		return found.Next == nil
	})

	return found, cmp.Or(err, problem)
}
