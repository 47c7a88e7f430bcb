package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	topicWarnings = "cluster/warnings"
	// warningsTimeout is longer than the time that a node waits for its peers to respond.
	warningsTimeout = 3 * time.Second
)

// registerWarningsHandler registers the handler through which other nodes fetch the health issues of this node's services.
func registerWarningsHandler(n Node, services []*serve.Service) {
	n.HandleGather(topicWarnings, func([]byte) ([]byte, error) {
		var all []serve.HealthIssue
		for _, service := range services {
			if service.HealthIssues != nil {
				all = append(all, service.HealthIssues()...)
			}
		}
		return json.Marshal(all)
	})
}

// checkHealth collects the status and warnings of all nodes and computes the cluster's health. s.node.Topology() must not be nil.
func (s *service) checkHealth(ctx context.Context) (*survey, *pb.ClusterHealth) {
	gathered := make(chan map[string][]byte, 1)
	go func() { gathered <- s.node.Gather(ctx, topicWarnings, nil) }() // blocks until the local services have responded
	timeout := time.NewTimer(warningsTimeout)
	defer timeout.Stop()

	state := takeSurvey(ctx, s.node)
	var responses map[string][]byte
	select {
	case responses = <-gathered:
	case <-timeout.C: // a local service may be blocked on a stalled disk
	}

	// Merge identical issues from different nodes into one warning that lists all of those nodes.
	nodes := make(map[serve.HealthIssue][]string) // node names
	for id, resp := range responses {
		var list []serve.HealthIssue
		_ = json.Unmarshal(resp, &list) // ignore a malformed response
		for _, w := range list {
			nodes[w] = append(nodes[w], state.name(id))
		}
	}

	var warnings []serve.HealthIssue
	for _, w := range slices.SortedFunc(maps.Keys(nodes), func(a, b serve.HealthIssue) int { return cmp.Compare(a.Advice, b.Advice) }) {
		// Several services of one node can report the same issue.
		slices.Sort(nodes[w])
		nodes[w] = slices.Compact(nodes[w])
		warnings = append(warnings, serve.HealthIssue{Kind: w.Kind, Advice: strings.ReplaceAll(w.Advice, serve.NodePlaceholder, joinNames(nodes[w]))})
	}
	return state, state.health(warnings)
}

// watchInterval is how often the catalog's leader computes the cluster's health for metrics. It does so in the background, so that a
// scrape never waits for other nodes.
const watchInterval = 15 * time.Second

// watcher is a prometheus.Collector for the cluster's health.
type watcher struct {
	last                     atomic.Pointer[pb.ClusterHealth]
	healthy, mayFail, issues *prometheus.Desc
}

func (s *service) watch(env serve.Env) *watcher {
	w := &watcher{
		healthy: prometheus.NewDesc("holdfast_cluster_healthy", "1 if the cluster is healthy. Only on the leader of the catalog, if it has one.", nil, nil),
		mayFail: prometheus.NewDesc("holdfast_cluster_may_fail", "How many more nodes may fail without an outage. Only on the leader of the catalog, if it has one.", nil, nil),
		issues:  prometheus.NewDesc("holdfast_cluster_findings", "Health issues of the cluster. Only on the leader of the catalog, if it has one.", []string{"kind", "level"}, nil),
	}

	env.Go(func(ctx context.Context) {
		for sleep.For(ctx, watchInterval) == nil {
			var health *pb.ClusterHealth
			if s.reportsHealth() {
				_, health = s.checkHealth(ctx)
			}
			w.last.Store(health)
		}
	})

	return w
}

// reportsHealth reports whether this node should export the health metrics: it leads the catalog, or no leader is known.
func (s *service) reportsHealth() bool {
	r, ok := s.node.Replica(serve.CatalogGroup)
	_, _, hasLeader := s.node.Leader(serve.CatalogGroup)
	return ok && s.node.Topology() != nil && (r.IsLeader() || !hasLeader)
}

// Describe implements prometheus.Collector.
func (w *watcher) Describe(ch chan<- *prometheus.Desc) {
	ch <- w.healthy
	ch <- w.mayFail
	ch <- w.issues
}

// Collect implements prometheus.Collector.
func (w *watcher) Collect(ch chan<- prometheus.Metric) {
	h := w.last.Load()
	if h == nil {
		return
	}

	healthy := 0.0
	if h.Healthy {
		healthy = 1
	}

	ch <- prometheus.MustNewConstMetric(w.healthy, prometheus.GaugeValue, healthy)
	ch <- prometheus.MustNewConstMetric(w.mayFail, prometheus.GaugeValue, float64(h.MayFail))

	// Count the health issues by their kind and level labels. One error series and one warning series are always exported, even at zero,
	// so that a healthy cluster can be distinguished from a missing metric.
	counts := map[[2]string]float64{{"disk_full", "error"}: 0, {"work_paused", "warning"}: 0}
	for _, f := range h.Findings {
		level := "error"
		if f.Warning {
			level = "warning"
		}
		counts[[2]string{f.Kind, level}]++
	}

	for labels, count := range counts {
		ch <- prometheus.MustNewConstMetric(w.issues, prometheus.GaugeValue, count, labels[:]...)
	}
}
