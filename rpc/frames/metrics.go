package frames

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Observer receives the latency of a frame or of a unary call. shard is 0 for a unary call.
type Observer func(area access.Area, operation string, shard uint32, took time.Duration)

// Metrics holds the metrics of frames, which docs/operations/monitoring.md describes.
type Metrics struct {
	// Observer, if set, is called once per frame, with the frame's first operation.
	Observer Observer

	ops        *prometheus.CounterVec
	latency    *prometheus.HistogramVec
	rejections *prometheus.CounterVec
	onResponse func(access.Area, int, time.Duration, *tracing.Request)
}

// NewMetrics returns a node's frame metrics. buckets are the latency histogram's buckets, in seconds. When a frame has results,
// onResponse is called for each run of consecutive operations of one data type.
func NewMetrics(buckets []float64, onResponse func(area access.Area, ops int, took time.Duration, exemplar *tracing.Request)) *Metrics {
	m := &Metrics{
		onResponse: onResponse,
		ops: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_ops_total", Help: "Operations in data frames, by data type and operation.",
		}, []string{"type", "op"}),
		latency: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_frame_seconds", Help: "Time from the arrival of a frame to its response, by the data types in it and the kind of frame.", Buckets: buckets,
		}, []string{"type", "kind"}),
		rejections: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_frames_refused_total", Help: "Data frames rejected as a whole, by reason.",
		}, []string{"reason"}),
	}

	m.rejections.WithLabelValues(pb.FrameError_REASON_OVERLOADED.String()) // start at 0, or alerts would miss the first increase
	return m
}

// Collectors returns the metrics to register.
func (m *Metrics) Collectors() []prometheus.Collector {
	return []prometheus.Collector{m.ops, m.latency, m.rejections}
}

// observeFrame counts the operations of a completed frame, and records its latency once per run of operations of one data type.
func (m *Metrics) observeFrame(shard uint32, ops []op, start time.Time, traced bool) {
	took := time.Since(start)
	kind := "command"
	if len(ops) > 0 && ops[0].method >= serve.FirstQuery {
		kind = "query"
	}

	runStart := 0               // start of the current run of operations of one data type
	for i := 0; i < len(ops); { // one iteration per run of the same method
		o := &ops[i]
		end := i + 1
		for end < len(ops) && ops[end].dataType == o.dataType && ops[end].method == o.method {
			end++
		}

		typ, name := o.names()
		if i == 0 && o.dataType != nil && m.Observer != nil {
			m.Observer(o.dataType.Area, name, shard, took)
		}

		if end == len(ops) || ops[end].dataType != o.dataType {
			var exemplar *tracing.Request
			for j := runStart; traced && j < end && exemplar == nil; j++ {
				exemplar = ops[j].trace
			}

			exemplar.Observe(m.latency.WithLabelValues(typ, kind), took.Seconds())
			if o.dataType != nil {
				m.onResponse(o.dataType.Area, end-runStart, took, exemplar)
			}
			runStart = end
		}

		m.ops.WithLabelValues(typ, name).Add(float64(end - i))
		i = end
	}
}

// names returns the label values for an operation's data type and method. Unknown ones share one value, so that clients cannot
// increase the cardinality.
func (o *op) names() (typ, method string) {
	if o.dataType == nil {
		return "unknown", "unknown"
	}
	return o.dataType.Name, o.dataType.OpName(o.method)
}

func (m *Metrics) countRejection(reason pb.FrameError_Reason) {
	m.rejections.WithLabelValues(reason.String()).Inc()
}
