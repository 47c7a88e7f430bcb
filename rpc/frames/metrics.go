package frames

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Observer sees how long a frame or a call took. shard is 0 for a call.
type Observer func(area access.Area, operation string, shard uint32, took time.Duration)

// Metrics are the metrics for frames. docs/operations/monitoring.md explains them.
type Metrics struct {
	// Observer is optional. It gets the first operation of each frame.
	Observer Observer

	ops        *prometheus.CounterVec
	latency    *prometheus.HistogramVec
	rejections *prometheus.CounterVec
	onResponse func(access.Area, int, time.Duration, *tracing.Request)
}

// NewMetrics returns the metrics of a node. buckets are the histogram buckets in seconds. answered is called for each run of
// operations of one data type in an answered frame.
func NewMetrics(buckets []float64, answered func(area access.Area, ops int, took time.Duration, exemplar *tracing.Request)) *Metrics {
	m := &Metrics{
		onResponse: answered,
		ops: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_ops_total", Help: "Operations in data frames, by data type and operation.",
		}, []string{"type", "op"}),
		latency: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_frame_seconds", Help: "Time from the arrival of a frame to its answer, by the data types in it and the kind of frame.", Buckets: buckets,
		}, []string{"type", "kind"}),
		rejections: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_frames_refused_total", Help: "Data frames refused as a whole, by reason.",
		}, []string{"reason"}),
	}

	m.rejections.WithLabelValues(pb.FrameError_REASON_OVERLOADED.String()) // alerts cannot see the first increase of a new series
	return m
}

// Describe implements prometheus.Collector.
func (m *Metrics) Describe(ch chan<- *prometheus.Desc) {
	m.ops.Describe(ch)
	m.latency.Describe(ch)
	m.rejections.Describe(ch)
}

// Collect implements prometheus.Collector.
func (m *Metrics) Collect(ch chan<- prometheus.Metric) {
	m.ops.Collect(ch)
	m.latency.Collect(ch)
	m.rejections.Collect(ch)
}

// observeFrame records an answered frame once for each data type in it.
func (m *Metrics) observeFrame(shard uint32, ops []op, begin time.Time, traced bool) {
	took := time.Since(begin)
	kind := "command"
	if len(ops) > 0 && ops[0].method >= serve.FirstQuery {
		kind = "query"
	}

	first := 0                  // of the current run of one data type
	for i := 0; i < len(ops); { // most frames have runs of the same method
		o := &ops[i]
		n := i + 1
		for n < len(ops) && ops[n].dataType == o.dataType && ops[n].method == o.method {
			n++
		}

		typ, name := o.names()
		if i == 0 && o.dataType != nil && m.Observer != nil {
			m.Observer(o.dataType.Area, name, shard, took)
		}

		if n == len(ops) || ops[n].dataType != o.dataType {
			var exemplar *tracing.Request
			for j := first; traced && j < n && exemplar == nil; j++ {
				exemplar = ops[j].trace
			}

			exemplar.Observe(m.latency.WithLabelValues(typ, kind), took.Seconds())
			if o.dataType != nil {
				m.onResponse(o.dataType.Area, n-first, took, exemplar)
			}
			first = n
		}

		m.ops.WithLabelValues(typ, name).Add(float64(n - i))
		i = n
	}
}

// names returns the metric labels of an operation and its data type. Unknown ones share a label, so that clients cannot
// create labels.
func (o *op) names() (typ, method string) {
	if o.dataType == nil {
		return "unknown", "unknown"
	}
	return o.dataType.Name, o.dataType.OpName(o.method)
}

func (m *Metrics) countRejection(reason pb.FrameError_Reason) {
	m.rejections.WithLabelValues(reason.String()).Inc()
}
