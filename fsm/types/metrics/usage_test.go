package metrics

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

func TestMetricWithoutByteCounterIsSizedBySegments(t *testing.T) {
	fx := newFixture(t)
	fx.shard().Level = fsm.IsolationLevel - 1
	fx.write(1)

	fx.shard().Level = fsm.IsolationLevel
	fx.compact(fx.list(OpSegments))
	listed := fx.list(OpSegments)
	if listed.Metric.StoredBytes != nil {
		t.Errorf("the metric counts %d bytes, want no counter, because it would omit rows written before the upgrade", *listed.Metric.StoredBytes)
	}

	names := do[state.Names](fx, OpNames, &state.ListNames{Database: hashOf("database"), WithBytes: true})
	if got, want := names.Metrics[0].Bytes, estimatedSeriesBytes+int64(listed.Segments[0].Bytes); got != want {
		t.Errorf("got %d bytes, want %d", got, want)
	}
}
