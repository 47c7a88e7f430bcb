package frames

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Operations are counted by data type. Unknown data types and methods share a label, so that clients cannot increase the metrics'
// cardinality.
func TestFramesAreCountedByDataType(t *testing.T) {
	node := &leader{now: 1}
	s := newServer(t, node)
	var runs []int
	s.metrics.onResponse = func(_ access.Area, ops int, _ time.Duration, _ *tracing.Request) { runs = append(runs, ops) }
	var shards []uint32
	s.metrics.Observer = func(_ access.Area, _ string, shard uint32, _ time.Duration) { shards = append(shards, shard) }
	st := newStream(local(t.Context()), s)
	st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(
		&pb.Op{Type: toyType, Method: toyWait}, &pb.Op{Type: toyType, Method: toyWait}, &pb.Op{Type: toyType, Method: 9}, &pb.Op{Type: 77, Method: toyWait},
	)})

	node.done(fsm.FrameOutcome{Results: make([]fsm.Result, 4)}, nil)
	if !slices.Equal(runs, []int{3}) {
		t.Errorf("got runs of %v operations, want one of 3", runs)
	}
	if !slices.Equal(shards, []uint32{1}) {
		t.Errorf("the observer saw frames for the shards %v, want one for shard 1", shards)
	}

	registry := prometheus.NewRegistry()
	registry.MustRegister(s.metrics.Collectors()...)
	w := httptest.NewRecorder()
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))

	for _, line := range []string{
		`holdfast_ops_total{op="wait",type="toy"} 2`, `holdfast_ops_total{op="unknown",type="toy"} 1`,
		`holdfast_ops_total{op="unknown",type="unknown"} 1`,
		`holdfast_frame_seconds_count{kind="command",type="toy"} 1`, `holdfast_frame_seconds_count{kind="command",type="unknown"} 1`,
	} {
		if !strings.Contains(w.Body.String(), line+"\n") {
			t.Errorf("line %q is missing in the metrics", line)
		}
	}
}
