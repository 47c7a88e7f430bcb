package rpc

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/frames"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// requestMetrics measures client requests by access area, regardless of protocol.
type requestMetrics struct {
	total    *prometheus.CounterVec
	seconds  *prometheus.HistogramVec
	tracer   *tracing.Tracer // for exemplars; set by New
	observer frames.Observer // optional
}

func newRequestMetrics() requestMetrics {
	return requestMetrics{
		total: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_requests_total", Help: "SDK operations and gRPC, REST, OFREP, SQS and Redis calls that this node served.",
		}, []string{"area"}),
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_request_seconds", Help: "Time to respond to a frame or a call, except long polls.", Buckets: latencyBuckets,
		}, []string{"area"}),
	}
}

// initArea creates an area's series at zero, so that rate() includes its first requests.
func (m requestMetrics) initArea(area access.Area) {
	m.total.WithLabelValues(string(area))
	m.seconds.WithLabelValues(string(area))
}

// observeBatch records several requests that completed together, such as the operations of one frame.
func (m requestMetrics) observeBatch(area access.Area, requests int, took time.Duration, exemplar *tracing.Request) {
	m.total.WithLabelValues(string(area)).Add(float64(requests))
	exemplar.Observe(m.seconds.WithLabelValues(string(area)), took.Seconds())
}

// observeCall records a single call. A long poll is counted but not timed, because its duration says nothing about the
// node's latency.
func (m requestMetrics) observeCall(ctx context.Context, area access.Area, method string, request any, begin time.Time) {
	if poll, ok := request.(interface{ GetWaitSeconds() float64 }); ok && poll.GetWaitSeconds() > 0 {
		m.total.WithLabelValues(string(area)).Inc()
		return
	}

	took := time.Since(begin)
	m.observeBatch(area, 1, took, m.tracer.Request(ctx))
	if m.observer != nil {
		m.observer(area, methodLabel(method), 0, took)
	}
}
