package rpc

import (
	"context"
	"net/http"
	"path"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/frames"
	"github.com/holdfastdb/holdfast/rpc/operations/cluster"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Metrics holds the Prometheus metrics of a node. They are documented in docs/operations/monitoring.md.
type Metrics struct {
	registry *prometheus.Registry
	frames   *frames.Metrics
	requests requestMetrics
	calls    *prometheus.HistogramVec
	http     *prometheus.HistogramVec
	sync     prometheus.Histogram

	anonymousRequests prometheus.Counter
	anonymousStreams  prometheus.Gauge
}

// latencyBuckets go from 50 µs to 3 s.
var latencyBuckets = prometheus.ExponentialBuckets(50e-6, 2, 17)

// NewMetrics returns the metrics of a node.
func NewMetrics() *Metrics {
	requests := newRequestMetrics()
	m := &Metrics{
		registry: prometheus.NewRegistry(),
		frames:   frames.NewMetrics(latencyBuckets, requests.observeBatch),
		requests: requests,
		calls: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_grpc_seconds", Help: "Duration of unary gRPC calls, by method and status code.", Buckets: latencyBuckets,
		}, []string{"method", "code"}),
		http: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_http_seconds", Help: "Duration of HTTP requests, by method and status code.", Buckets: latencyBuckets,
		}, []string{"method", "code"}),
		sync: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "holdfast_raft_log_sync_seconds", Help: "Duration of each sync of the Raft log.", Buckets: latencyBuckets,
		}),
		anonymousRequests: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "holdfast_anonymous_requests_total", Help: "Requests without a credential that got the grants of --anonymous.",
		}),
		anonymousStreams: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "holdfast_anonymous_streams", Help: "Open gRPC streams that have the grants of --anonymous.",
		}),
	}

	m.registry.MustRegister(m.frames.Collectors()...)
	m.registry.MustRegister(requests.total, requests.seconds, m.calls, m.http, m.sync, m.anonymousRequests, m.anonymousStreams,
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return m
}

// ObserveSync records the duration of a sync of the Raft log.
func (m *Metrics) ObserveSync(d time.Duration) { m.sync.Observe(d.Seconds()) }

// Register adds metrics.
func (m *Metrics) Register(c prometheus.Collector) { m.registry.MustRegister(c) }

// SetObserver makes o receive the duration of each frame and call. It must be called before New.
func (m *Metrics) SetObserver(o frames.Observer) {
	m.requests.observer = o
	m.frames.Observer = o
}

// Gatherer returns the source of all metrics.
func (m *Metrics) Gatherer() prometheus.Gatherer { return m.registry }

// Handler returns the handler for GET /metrics. If tracing is enabled, it also offers OpenMetrics, which can carry
// exemplars.
func (m *Metrics) Handler() http.Handler {
	return promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{EnableOpenMetrics: m.requests.tracer != nil})
}

// unary is an interceptor that records the duration and status of unary gRPC calls.
func (m *Metrics) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	begin := time.Now()
	resp, err := handle(ctx, req)
	m.observeCall(info.FullMethod, begin, err, m.requests.tracer.Request(ctx))
	return resp, err
}

func (m *Metrics) observeCall(method string, begin time.Time, err error, exemplar *tracing.Request) {
	exemplar.Observe(m.calls.WithLabelValues(methodLabel(method), status.Code(err).String()), time.Since(begin).Seconds())
}

// methodLabel returns the label value for a full gRPC method name. Data types with their own protobuf package share method
// names such as Create, so their labels include the service: Links/Create.
func methodLabel(method string) string {
	if strings.HasPrefix(method, "/holdfast.") && !strings.HasPrefix(method, "/holdfast.v1.") {
		return method[strings.LastIndexByte(method, '.')+1:]
	}
	return path.Base(method)
}

// instrumentHTTP records the duration and status of HTTP requests.
func (m *Metrics) instrumentHTTP(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		begin := time.Now()
		cw := &statusRecorder{ResponseWriter: w, code: http.StatusOK}
		h.ServeHTTP(cw, r)

		method := r.Method
		switch method {
		case http.MethodGet, http.MethodHead, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete:
		default:
			method = "other" // clients must not be able to increase the label's cardinality
		}

		m.requests.tracer.Request(r.Context()).Observe(m.http.WithLabelValues(method, strconv.Itoa(cw.code)), time.Since(begin).Seconds())
	})
}

// statusRecorder captures the status code of a response.
type statusRecorder struct {
	http.ResponseWriter
	code int
}

func (w *statusRecorder) WriteHeader(code int) {
	w.code = code
	w.ResponseWriter.WriteHeader(code)
}

// Unwrap lets http.ResponseController reach the real writer.
func (w *statusRecorder) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// shardCollector collects metrics of the replicas on this node.
type shardCollector struct{ node cluster.Node }

// Describe implements prometheus.Collector.
func (c shardCollector) Describe(ch chan<- *prometheus.Desc) { prometheus.DescribeByCollect(c, ch) }

// Collect implements prometheus.Collector.
func (c shardCollector) Collect(ch chan<- prometheus.Metric) {
	cached := make(map[string]int)
	shares := make(map[string]int)
	for _, s := range c.node.LocalReplicas() {
		collectReplica(ch, &s)
		for _, use := range s.Caches {
			cached[use.Type] += use.Bytes
			shares[use.Type] += use.Share
		}
	}

	byType := func(name, help string, values map[string]int) {
		desc := prometheus.NewDesc(name, help, []string{"type"}, nil)
		for dataType, value := range values {
			ch <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(value), dataType)
		}
	}
	byType("holdfast_row_cache_bytes", "Estimated memory of the cached rows of a data type.", cached)
	byType("holdfast_row_cache_share_bytes", "Memory for cached rows that other data types cannot take away.", shares)
}

// collectReplica sends the metrics of one replica.
func collectReplica(ch chan<- prometheus.Metric, s *cluster.ReplicaStatus) {
	const gauge, counter = prometheus.GaugeValue, prometheus.CounterValue
	send := func(kind prometheus.ValueType, name string, value float64, help string) {
		desc := prometheus.NewDesc("holdfast_shard_"+name, help, []string{"shard"}, nil)
		ch <- prometheus.MustNewConstMetric(desc, kind, value, strconv.Itoa(int(s.Group)))
	}

	var leads, halted float64
	if s.State == "leader" {
		leads = 1
	}
	if s.Halted != nil {
		halted = 1
	}

	send(gauge, "leader", leads, "1 if this node leads the shard.")
	send(gauge, "halted", halted, "1 if the replica cannot apply an entry.")
	send(gauge, "term", float64(s.Term), "Raft term of the replica.")
	send(gauge, "applied_index", float64(s.Applied), "Last log entry that the replica has applied.")
	send(gauge, "commit_index", float64(s.Commit), "Last log entry that the replica knows to be committed.")
	send(gauge, "queue_ops", float64(s.Queued), "Operations waiting to be proposed.")
	send(gauge, "sweep_lag_seconds", s.SweepLag.Seconds(), "How long the oldest expired row has been waiting for its deletion.")
	send(counter, "entries_total", float64(s.Entries),
		"Log entries proposed by this node. Commands divided by entries is the average batch size.")
	send(counter, "commands_total", float64(s.Commands), "Commands proposed by this node.")
	send(gauge, "size_bytes", float64(s.SizeBytes), "Estimated size of the replica's state on disk.")
	send(counter, "busy_seconds_total", s.Busy.Seconds(), "Time that the replica's state machine has been busy. It can use one core.")
	send(gauge, "checksum_index", float64(s.Checksum), "Log entry at which the replica's state was last compared with the others.")
	send(counter, "diverged_total", float64(s.Diverged),
		"Replicas whose state differed from the others. Every replica counts the same event. Any value other than 0 is an emergency.")
}

// capMetrics returns usage and limit gauges for each capacity limit (serve.Cap): those that the services declare, and the per-shard
// limits from recordCaps.
func capMetrics(n cluster.Node, table *serve.Table) (list []prometheus.Collector) {
	for _, c := range append(recordCaps(n), table.Caps()...) {
		gauge := func(name, help string, value func() int64) prometheus.Collector {
			options := prometheus.GaugeOpts{Name: name, Help: help, ConstLabels: prometheus.Labels{"cap": c.Name}}
			return prometheus.NewGaugeFunc(options, func() float64 { return float64(value()) })
		}
		list = append(list,
			gauge("holdfast_cap_used", "Usage of a cap that clients share, as far as this node knows.", c.Used),
			gauge("holdfast_cap_max", "Size of a cap that clients share. One tenant can use about half of it.", func() int64 { return c.Max }))
	}
	return list
}

// recordCaps returns the per-shard caps on idempotency records and SDK clients. Each reports the usage of the fullest
// replica on this node.
func recordCaps(n cluster.Node) []serve.Cap {
	fullest := func(count func(fsm.Applied) uint64) (most int64) {
		t := n.Topology()
		if t == nil {
			return 0
		}

		for i := range t.Shards {
			if r, here := n.Replica(t.Shards[i].ID); here {
				most = max(most, int64(count(r.Applied())))
			}
		}
		return most
	}

	return []serve.Cap{
		{Name: "retry_records", Max: fsm.MaxOneShots, Used: func() int64 { return fullest(func(a fsm.Applied) uint64 { return a.OneShots }) }},
		{Name: "sdk_clients", Max: fsm.MaxClients, Used: func() int64 { return fullest(func(a fsm.Applied) uint64 { return a.Clients }) }},
	}
}
