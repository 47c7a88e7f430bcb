package monitor

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"runtime/trace"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/monitor/history"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// cluster is a fake cluster of the nodes n1 and n2, which run only the monitor service.
type cluster struct {
	pb.MonitorClient
	t      *testing.T
	nodes  []*node
	caller *access.Principal
}

type node struct {
	serve.Node
	cluster  *cluster
	name     string
	frozen   bool // the node does not respond to peers
	topics   map[string]func([]byte) ([]byte, error)
	registry *prometheus.Registry
	slow     SlowCalls
}

func (n *node) HandleGather(topic string, f func([]byte) ([]byte, error)) { n.topics[topic] = f }

func (n *node) Topology() *catalog.Topology {
	return &catalog.Topology{Nodes: []catalog.Node{{ID: "n1", Name: "n1"}, {ID: "n2", Name: "n2"}, {ID: "n3", Name: "n3", State: catalog.Removed}}}
}

func (n *node) CallNode(ctx context.Context, id, topic string, request []byte) ([]byte, error) {
	other := n.cluster.nodes[id[1]-'1']
	if other.frozen {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return other.topics[topic](request)
}

func (n *node) Gather(ctx context.Context, topic string, request []byte) map[string][]byte {
	responses := make(map[string][]byte)
	for _, other := range n.cluster.nodes {
		if resp, err := n.CallNode(ctx, other.name, topic, request); err == nil {
			responses[other.name] = resp
		}
	}
	return responses
}

func (n *node) counter(name string, labels ...string) *prometheus.CounterVec {
	c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: name}, labels)
	n.registry.MustRegister(c)
	return c
}

func (n *node) gauge(name string, labels ...string) *prometheus.GaugeVec {
	g := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: name}, labels)
	n.registry.MustRegister(g)
	return g
}

func start(t *testing.T, o Options) *cluster {
	c := &cluster{t: t, caller: access.Unrestricted("key:ann")}
	for _, name := range []string{"n1", "n2"} {
		n := &node{cluster: c, name: name, topics: make(map[string]func([]byte) ([]byte, error)), registry: prometheus.NewRegistry()}
		types := all.Types.DataTypes()
		for i := range types {
			types[i].Open = nil // only their metric families matter
		}

		table, err := serve.Open(serve.Env{Node: n}, append(types, Type(o, Sources{Metrics: n.registry, Slow: &n.slow}))...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(table.Close)
		c.nodes, c.MonitorClient = append(c.nodes, n), pb.NewMonitorClient(serve.Local{Table: table, Default: c.caller})
	}

	return c
}

// withCluster runs test against a new cluster, two seconds after its nodes have taken their first sample.
func withCluster(t *testing.T, test func(t *testing.T, c *cluster, n1, n2 *node)) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, Options{History: true})
		time.Sleep(7 * time.Second)
		test(t, c, c.nodes[0], c.nodes[1])
	})
}

// wantSeries runs a query and compares the formatted result with want. The format is name[values] for each series, then "incomplete" and
// "hidden" if they apply, then the names of unresponsive nodes.
func (c *cluster) wantSeries(query *pb.MetricQuery, want string) {
	c.t.Helper()
	resp, err := c.QueryMetrics(c.t.Context(), &pb.QueryMetricsRequest{Queries: []*pb.MetricQuery{query}})
	if err != nil {
		c.t.Fatal(err)
	}

	var parts []string
	for _, s := range resp.Results[0].Series {
		parts = append(parts, fmt.Sprintf("%s%.4g", s.Name, s.Values))
	}

	if resp.Results[0].Incomplete {
		parts = append(parts, "incomplete")
	}
	if resp.Results[0].Hidden {
		parts = append(parts, "hidden")
	}
	if got := strings.Join(append(parts, resp.Silent...), " "); got != want {
		c.t.Errorf("%v with %v: got %q, want %q", query, c.caller.Grants, got, want)
	}
}

func TestRatesAreCombinedOverNodes(t *testing.T) {
	withCluster(t, func(t *testing.T, c *cluster, n1, n2 *node) {
		const m = "holdfast_ops_total"
		one := n1.counter(m, "op")
		two := n2.counter(m, "op")
		one.WithLabelValues("get").Add(10)
		two.WithLabelValues("get").Add(20)
		time.Sleep(5 * time.Second)
		two.WithLabelValues("put").Add(5)
		time.Sleep(5 * time.Second)
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 15}, "[NaN 6 1]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Points: 1}, "[3.5]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10, Max: true}, "[4 1]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10, By: "op"}, "get[6 0] put[0 1]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10, By: "node", Limit: 1}, "n2[4 1] incomplete")
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10, Where: []string{"node=n2", "op=get", "op=x"}}, "[4 0]")

		n2.frozen = true
		begin := time.Now()
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10}, "[2 0] n2")
		if took := time.Since(begin); took >= 500*time.Millisecond {
			t.Errorf("with an unresponsive node: took %v, want less than 500ms", took)
		}
	})
}

func TestFirstValueOfPersistentCounterIsOnlyBaseline(t *testing.T) {
	withCluster(t, func(_ *testing.T, c *cluster, n1, _ *node) {
		const m = "holdfast_sessions_created_total"
		created := n1.counter(m, "shard")
		for _, n := range []float64{1e6, 5} {
			created.WithLabelValues("1").Add(n)
			created.WithLabelValues("2").Add(n)
			time.Sleep(5 * time.Second)
		}

		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10}, "[0 2]")
	})
}

func TestQuantilesComeFromBucketsOfAllNodes(t *testing.T) {
	withCluster(t, func(_ *testing.T, c *cluster, n1, n2 *node) {
		const m = "holdfast_sync_seconds"
		for n, values := range map[*node][]float64{n1: slices.Repeat([]float64{0.5}, 8), n2: {3, 100}} {
			h := prometheus.NewHistogram(prometheus.HistogramOpts{Name: m, Buckets: []float64{1, 2, 4}})
			n.registry.MustRegister(h)
			for _, v := range values {
				h.Observe(v)
			}
		}

		time.Sleep(10 * time.Second)
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10}, "[2 0]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 10, Quantile: 0.85}, "[3 NaN]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Points: 1, Quantile: 0.99, By: "node"}, "n2[4] n1[0.99]")
	})
}

func TestHistoryCoversDay(t *testing.T) {
	var h history.History
	now := time.Unix(1_800_000_000, 0)
	for _, v := range []float64{100, 1, 2} {
		sample := []*dto.MetricFamily{{Name: new("holdfast_tasks"), Metric: []*dto.Metric{{Gauge: &dto.Gauge{Value: &v}}}}}
		for range 12 * time.Hour / history.Interval {
			now = now.Add(history.Interval)
			h.Add(now, sample)
		}
	}

	now = now.Add(2 * time.Second)
	coordinatorNow := now.Add(-time.Hour) // the coordinating node's clock is wrong
	for span, want := range map[time.Duration][]float64{history.LongSpan: {1, 1, 2, 2}, history.ShortSpan: {2, 2, 2, 2}} {
		query := &history.Query{Metric: "holdfast_tasks", Window: history.NewWindow(coordinatorNow, span, 4)}
		if lines, _ := h.Read(now, query, func(func(string) string) bool { return true }); len(lines) != 1 || !slices.Equal(lines[0].Values, want) {
			t.Errorf("last %v: got %v, want %v", span, lines, want)
		}
	}
}

func TestCardinalityIsLimitedAndIdleSeriesAreEvicted(t *testing.T) {
	withCluster(t, func(_ *testing.T, c *cluster, n1, _ *node) {
		var all []*prometheus.GaugeVec
		for _, name := range []string{"a", "b", "c", "d", "e"} {
			g := n1.gauge("holdfast_"+name, "name")
			for i := range 1100 {
				g.WithLabelValues(fmt.Sprint(i)).Set(1)
			}
			all = append(all, g)
		}

		time.Sleep(5 * time.Second)
		c.wantSeries(&pb.MetricQuery{Metric: "holdfast_a", Seconds: 5}, "[1024] incomplete")
		c.wantSeries(&pb.MetricQuery{Metric: "holdfast_e", Seconds: 5}, "[64] incomplete")

		for _, g := range all {
			g.Reset()
		}

		all[0].WithLabelValues("new").Set(7)
		time.Sleep(16 * time.Minute)
		c.wantSeries(&pb.MetricQuery{Metric: "holdfast_a", Seconds: 5, By: "name"}, "new[7]")
	})
}

func TestTenantsSeeOnlyTheirOwnSeries(t *testing.T) {
	withCluster(t, func(t *testing.T, c *cluster, n1, _ *node) {
		const tasks, polls, decisions, disk = "holdfast_queue_tasks", "holdfast_queue_long_polls", "holdfast_limit_decisions_total", "holdfast_disk_free_bytes"
		queues := n1.gauge(tasks, "queue")
		policies := n1.counter(decisions, "policy")

		for _, name := range []string{"orders", "mail", "other"} {
			queues.WithLabelValues(name).Set(1)
		}

		for _, name := range []string{"export", "api", "envoy:edge"} {
			policies.WithLabelValues(name).Add(5)
		}

		n1.gauge(polls).WithLabelValues().Set(1)
		n1.gauge(disk).WithLabelValues().Set(1)
		time.Sleep(5 * time.Second)

		for _, tt := range []struct{ grant, metric, by, want string }{
			{"read:queues:o*", tasks, "queue", "orders[1]"},
			{"read:queues:o*", tasks, "", "[1]"},
			{"read:queues:o*", polls, "", ""},
			{"read:queues", tasks, "", "[3]"},
			{"read:cluster", tasks, "", "[3]"},
			{"admin:limits", tasks, "queue", "hidden"},
			{"read:limits:e*", decisions, "policy", "export[1]"},
			{"admin:*:o*", disk, "node", "hidden"},
		} {
			g, err := access.ParseGrant(tt.grant)
			if err != nil {
				t.Fatal(err)
			}
			c.caller.Grants = []access.Grant{g}
			c.wantSeries(&pb.MetricQuery{Metric: tt.metric, By: tt.by, Points: 1}, tt.want)
		}

		c.wantSeries(&pb.MetricQuery{Metric: tasks, Where: []string{"queue=mail"}}, "")
	})
}

func TestInvalidQueriesAreRejected(t *testing.T) {
	c := start(t, Options{})
	for _, queries := range [][]*pb.MetricQuery{
		{nil}, {{Metric: "m", Seconds: math.MaxUint32}}, {{Metric: "m", Points: 181}}, {{Metric: "m", Quantile: math.NaN()}},
		{{Metric: "m", Where: []string{"x"}}}, slices.Repeat([]*pb.MetricQuery{{Metric: "m"}}, 17),
	} {
		if _, err := c.QueryMetrics(t.Context(), &pb.QueryMetricsRequest{Queries: queries}); err == nil || serve.KindOf(err) != serve.Invalid {
			t.Errorf("%v: got %v, want INVALID", queries, err)
		}
	}
}

func TestEqualSlowCallsShareEntry(t *testing.T) {
	withCluster(t, func(t *testing.T, c *cluster, n1, _ *node) {
		for range 300 {
			for _, took := range []time.Duration{time.Second, 3 * time.Second, 2 * time.Second, time.Millisecond} {
				n1.slow.Observe(access.Limits, "Check", 0, took)
			}
			time.Sleep(time.Minute)
		}

		resp, err := c.Inspect(t.Context(), &pb.InspectRequest{})
		if err != nil {
			t.Fatal(err)
		}

		if calls := resp.Nodes[0].SlowCalls; len(calls) != maxSlowCalls || calls[0].Count != 3 || calls[0].Seconds != 3 || calls[0].At <= calls[1].At {
			t.Errorf("got %d entries, first %v; want %d, the newest first, with 3 calls of up to 3 s", len(calls), calls[0], maxSlowCalls)
		}
	})
}

func TestProfilesUseGoRuntimeFormats(t *testing.T) {
	flight := &pb.ProfileRequest{Node: "n1", Kind: "flight"}
	if _, err := start(t, Options{}).Profile(t.Context(), flight); err == nil || !strings.Contains(err.Error(), "--flight-recorder") {
		t.Errorf("without a recorder: got %v, want the name of the flag", err)
	}

	recorder := trace.NewFlightRecorder(trace.FlightRecorderConfig{})
	if err := recorder.Start(); err != nil {
		t.Fatal(err)
	}
	defer recorder.Stop()

	c := start(t, Options{Recorder: recorder})
	for kind, magic := range map[string]string{"flight": "go 1.", "heap": "\x1f\x8b"} {
		if resp, err := c.Profile(t.Context(), &pb.ProfileRequest{Node: "n1", Kind: kind}); !bytes.HasPrefix(resp.GetData(), []byte(magic)) {
			t.Errorf("%s: got %.20q, error %v; want %q first", kind, resp.GetData(), err, magic)
		}
	}
}

func TestSlowSamplesLeaveNoGaps(t *testing.T) {
	withCluster(t, func(_ *testing.T, c *cluster, n1, n2 *node) {
		const m = "holdfast_tasks"
		n1.gauge(m).WithLabelValues().Set(1)

		n2.registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: m}, func() float64 {
			time.Sleep(3 * time.Second)
			return 2
		}))

		time.Sleep(35 * time.Second) // n2 is taking a sample
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 30}, "[3 3 3 3 3 3]")
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 5}, "[3]")
	})
}

func TestLongSamplingPauseLeavesGap(t *testing.T) {
	var h history.History
	begin := time.Unix(1_800_000_000, 0)
	for _, second := range []time.Duration{0, 5, 60} {
		h.Add(begin.Add(second*time.Second), []*dto.MetricFamily{{Name: new("holdfast_tasks"), Metric: []*dto.Metric{{Gauge: &dto.Gauge{Value: new(1.0)}}}}})
	}

	now := begin.Add(102 * time.Second)
	query := &history.Query{Metric: "holdfast_tasks", Window: history.NewWindow(now, 100*time.Second, 5)}
	const want = "[1 NaN 1 NaN NaN]"
	if lines, _ := h.Read(now, query, func(func(string) string) bool { return true }); len(lines) != 1 || fmt.Sprint(lines[0].Values) != want {
		t.Errorf("got %v, want %s", lines, want)
	}
}

func TestTaskTotalIncludesQueuesOverCardinalityLimit(t *testing.T) {
	withCluster(t, func(_ *testing.T, c *cluster, n1, _ *node) {
		const m = "holdfast_queue_tasks"
		tasks := n1.gauge(m, "queue", "state")
		for i := range 1100 {
			tasks.WithLabelValues(fmt.Sprint(i), "ready").Set(1)
		}

		time.Sleep(5 * time.Second)
		c.wantSeries(&pb.MetricQuery{Metric: m, Seconds: 5, By: "state"}, "ready[1100] incomplete")
	})
}
