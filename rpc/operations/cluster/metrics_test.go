package cluster

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
)

func (c *fakeCluster) LocalReplicas() []ReplicaStatus { return c.statuses["id-n1"].Replicas }

func (c *fakeCluster) DiskFree() (uint64, bool) { return 5000, true }

func (c *fakeCluster) ClockOffset() (time.Duration, bool) { return -250 * time.Millisecond, true }

func TestMetricsReportMissingVoters(t *testing.T) {
	c := newFakeCluster(3, 3)
	c.takeDown("n3", time.Minute)
	c.replica("n1", 2).State = "follower" // another node leads shard 2 and reports its missing voters
	registry := prometheus.NewRegistry()
	registry.MustRegister(NewCollector(c))

	w := httptest.NewRecorder()
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))

	for _, line := range []string{
		`holdfast_shard_missing_voters{shard="0"} 1`, `holdfast_shard_missing_voters{shard="1"} 1`,
		"holdfast_cluster_shards 2", "holdfast_cluster_splits_unfinished 0",
		"holdfast_cluster_members 3", "holdfast_cluster_members_alive 2", "holdfast_disk_free_bytes 5000", "holdfast_clock_offset_seconds -0.25",
	} {
		if !strings.Contains(w.Body.String(), line+"\n") {
			t.Errorf("missing metric %s", line)
		}
	}

	if strings.Contains(w.Body.String(), `holdfast_shard_missing_voters{shard="2"}`) {
		t.Error("got missing voters of a shard that the node does not lead")
	}
	if !strings.Contains(w.Body.String(), "holdfast_build_info{") {
		t.Error("missing metric holdfast_build_info")
	}
}
