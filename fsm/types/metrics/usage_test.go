package metrics

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

func TestAMetricFromBeforeTheCountIsMeasuredByItsSegments(t *testing.T) {
	w := newWorld(t)
	w.shard().Level = fsm.IsolationLevel - 1
	w.write(1)

	w.shard().Level = fsm.IsolationLevel
	w.compact(w.list(OpSegments))
	listed := w.list(OpSegments)
	if listed.Metric.StoredBytes != nil {
		t.Errorf("the metric counts %d bytes, want no count that lacks its earlier rows", *listed.Metric.StoredBytes)
	}

	names := do[state.Names](w, OpNames, &state.ListNames{Database: hashOf("database"), WithBytes: true})
	if got, want := names.Metrics[0].Bytes, estimatedSeriesBytes+int64(listed.Segments[0].Bytes); got != want {
		t.Errorf("got %d bytes, want %d", got, want)
	}
}
