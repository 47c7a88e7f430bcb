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
	// SeriesOverhead is the size of a series row, excluding its labels.
	SeriesOverhead = 48
	// estimatedSeriesBytes is the assumed size of a series in a metric that has no StoredBytes counter.
	estimatedSeriesBytes = 256
)

// initialStoredBytes returns Metric.StoredBytes for a new generation: zero, or nil if the feature level predates that field.
func initialStoredBytes(tx *fsm.Tx) *int64 {
	if tx.Level() < fsm.IsolationLevel {
		return nil
	}
	return new(int64(0))
}

// addStoredBytes adds to a metric's stored bytes, unless the metric was created before StoredBytes was introduced.
func addStoredBytes(m *state.Metric, bytes int64) {
	if m.StoredBytes != nil {
		m.StoredBytes = new(*m.StoredBytes + bytes)
	}
}

func seriesBytes(s *state.Series) int64 { return int64(len(s.Labels)) + SeriesOverhead }

// usedBytes returns the bytes that a metric counts against its database's quota, and the bytes scanned to compute that.
func usedBytes(v *fsm.View, partition []byte, m *state.Metric) (used int64, scanned int, _ error) {
	if m.StoredBytes != nil {
		return m.OpenWeight + *m.StoredBytes, 0, nil
	}

	// A metric created before feature level 14 has no StoredBytes. Scanning its series would be too expensive, so estimate their size.
	used = m.OpenWeight + estimatedSeriesBytes*int64(ActiveSeries(m, m.ActiveHour))
	err := segments.EachIn(v, generationPrefix(partition, m.Generation), "", func(_ string, s *state.Segment) bool {
		used += int64(s.Bytes)
		scanned += s.SizeVT()
		return true
	})
	return used, scanned, err
}

// checkStoredBytes verifies that each metric's StoredBytes equals the total size of its series and segments.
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

	err := metrics.Walk(v, func(partition string, m *state.Metric) error {
		sum := sums[generationPrefix([]byte(partition), m.Generation)]
		if m.StoredBytes != nil && *m.StoredBytes != sum {
			return fmt.Errorf("a metric counts %d stored bytes, but has %d", *m.StoredBytes, sum)
		}
		return nil
	})
	return errors.Join(seriesErr, segmentsErr, err)
}
