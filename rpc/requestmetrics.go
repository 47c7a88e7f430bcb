package rpc

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/frames"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// requestMetrics measure the requests of clients by area, whatever protocol they came by.
type requestMetrics struct {
	total    *prometheus.CounterVec
	seconds  *prometheus.HistogramVec
	tracer   *tracing.Tracer // for exemplars; set by New
	observer frames.Observer // optional
}

func newRequestMetrics() requestMetrics {
	return requestMetrics{
		total: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_requests_total", Help: "Operations of SDKs, and gRPC, REST and OFREP calls, that this node answered.",
		}, []string{"area"}),
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_request_seconds", Help: "Time to answer a frame or a call, except long polls.", Buckets: latencyBuckets,
		}, []string{"area"}),
	}
}

// expect creates the series of an area, so that rates include its first requests.
func (m requestMetrics) expect(area access.Area) {
	m.total.WithLabelValues(string(area))
	m.seconds.WithLabelValues(string(area))
}

// answered records requests that were answered together.
func (m requestMetrics) answered(area access.Area, requests int, took time.Duration, exemplar *tracing.Request) {
	m.total.WithLabelValues(string(area)).Add(float64(requests))
	exemplar.Observe(m.seconds.WithLabelValues(string(area)), took.Seconds())
}

// called records a call. A long poll is only counted: its duration says nothing about the speed of the node.
func (m requestMetrics) called(ctx context.Context, area access.Area, method string, request any, begin time.Time) {
	if poll, ok := request.(interface{ GetWaitSeconds() float64 }); ok && poll.GetWaitSeconds() > 0 {
		m.total.WithLabelValues(string(area)).Inc()
		return
	}

	took := time.Since(begin)
	m.answered(area, 1, took, m.tracer.Request(ctx))
	if m.observer != nil {
		m.observer(area, methodLabel(method), 0, took)
	}
}

// measuredConn records the calls of the REST gateway.
type measuredConn struct {
	serve.Local
	metrics requestMetrics
}

// Invoke implements grpc.ClientConnInterface.
func (c measuredConn) Invoke(ctx context.Context, method string, q, r any, options ...grpc.CallOption) error {
	defer c.metrics.called(ctx, c.AreaOf(method), method, q, time.Now())
	return c.Local.Invoke(ctx, method, q, r, options...)
}
