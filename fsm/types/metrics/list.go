package metrics

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// maxScanned limits the bytes that a query scans, including rows that do not match.
const maxScanned = 1 << 20

func readMetric(v *fsm.View, q *state.Ref) (*state.Listed, error) {
	m, err := metrics.Borrow(v, string(q.Partition))
	if err != nil || m == nil {
		return &state.Listed{}, err
	}

	e, entryErr := entries.Borrow(v, entryKey(m, q.Partition))
	head, headErr := pages.Head(v, q.Partition)
	return &state.Listed{Metric: m, Entry: e, End: head.GetNext(), Era: head.GetEra()}, cmp.Or(entryErr, headErr)
}

func listSegments(v *fsm.View, q *state.List) (*state.Listed, error) {
	found, err := readMetric(v, &state.Ref{Partition: q.Partition})
	if err != nil || found.Metric == nil || q.Level >= Levels {
		return found, err
	}

	m := found.Metric
	top := int(q.Level)
	scanned := 0
	scope := scopeOf(q.Partition, m.Generation)
	level := top

	if q.WithSources {
		level = 0
	}

	for ; level <= top && found.Next == nil && err == nil; level++ {
		from, longest := q.From, max(Block(level), m.Longest)
		if level < top { // gaps at the beginning of a roll-up depend on the samples before it
			from = max(from, m.Rolled[level+1]) - Lookback
		}

		first := segmentKey(scope, &state.Segment{Level: uint32(level), MaxTime: max(from, 0)})
		err = eachIn(v, segments, first[:len(scope)+levelSize], max(first, string(q.After)), func(key string, s *state.Segment) bool {
			if s.MinTime <= q.To {
				found.Segments = append(found.Segments, s)
			}
			if scanned += s.SizeVT(); scanned >= maxScanned {
				found.Next = []byte(key)
			}
			return found.Next == nil && s.MaxTime-longest <= q.To
		})
	}

	return found, err
}

func listSeries(v *fsm.View, q *state.List) (*state.Listed, error) {
	found, err := readMetric(v, &state.Ref{Partition: q.Partition})
	if err != nil || found.Metric == nil {
		return found, err
	}

	scanned := 0
	err = eachIn(v, series, scopeOf(q.Partition, found.Metric.Generation), string(q.After), func(key string, s *state.Series) bool {
		if int64(s.LastHour) >= q.From && int64(s.FirstHour) <= q.To {
			found.Series = append(found.Series, s)
		}
		if scanned += s.SizeVT(); scanned >= maxScanned {
			found.Next = []byte(key)
		}
		return found.Next == nil
	})

	return found, err
}

func listNames(v *fsm.View, q *state.ListNames) (*state.Names, error) {
	found := &state.Names{}
	scanned := 0
	var problem error
	err := eachIn(v, entries, string(q.Database), string(q.After), func(key string, e *state.Entry) bool {
		var m *state.Metric
		if m, problem = metrics.Borrow(v, key[DatabaseSize:]); m == nil {
			return problem == nil
		}

		named := &state.Named{
			Partition: []byte(key[DatabaseSize:]), Entry: e, FirstHour: m.FirstHour, LastHour: m.LastHour,
			ActiveSeries: ActiveSeries(m, HourOf(int64(v.Now()))),
		}

		if q.WithBytes {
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
