package metrics

import (
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// Sizes in bytes.
const (
	// SeriesOverhead is what the row of a series needs in addition to its labels.
	SeriesOverhead = 48
	// usualSeries is the estimate for a series that was not counted.
	usualSeries = 256
)

// newCount returns Metric.StoredBytes for a new generation.
func newCount(tx *fsm.Tx) *int64 {
	if tx.Level() < fsm.IsolationLevel {
		return nil
	}
	return new(int64(0))
}

// countBytes adds to a metric's stored bytes, unless the metric predates that counter.
func countBytes(m *state.Metric, bytes int64) {
	if m.StoredBytes != nil {
		m.StoredBytes = new(*m.StoredBytes + bytes)
	}
}

func seriesBytes(s *state.Series) int64 { return int64(len(s.Labels)) + SeriesOverhead }

// usedBytes returns what a metric adds to the usage of its database, and the size of the rows that it had to scan for that.
func usedBytes(v *fsm.View, partition []byte, m *state.Metric) (used int64, scanned int, _ error) {
	if m.StoredBytes != nil {
		return m.OpenWeight + *m.StoredBytes, 0, nil
	}

	// The series of a metric from before feature level 14 are too many to scan.
	used = m.OpenWeight + usualSeries*int64(ActiveSeries(m, m.ActiveHour))
	err := eachIn(v, segments, scopeOf(partition, m.Generation), "", func(_ string, s *state.Segment) bool {
		used += int64(s.Bytes)
		scanned += s.SizeVT()
		return true
	})
	return used, scanned, err
}

// checkStoredBytes makes sure that the count of each metric is the sum over its series and segments.
func checkStoredBytes(v *fsm.View) error {
	const scopeSize = pages.IDSize + generationSize
	sums := make(map[string]int64)
	seriesErr := series.Each(v, "", func(key string, s *state.Series) bool {
		sums[key[:scopeSize]] += seriesBytes(s)
		return true
	})
	segmentsErr := segments.Each(v, "", func(key string, s *state.Segment) bool {
		sums[key[:scopeSize]] += int64(s.Bytes)
		return true
	})

	var problem error
	err := metrics.Each(v, "", func(partition string, m *state.Metric) bool {
		sum := sums[scopeOf([]byte(partition), m.Generation)]
		if m.StoredBytes != nil && *m.StoredBytes != sum {
			problem = fmt.Errorf("a metric counts %d stored bytes, but has %d", *m.StoredBytes, sum)
		}
		return problem == nil
	})
	return errors.Join(seriesErr, segmentsErr, err, problem)
}
