package console_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	monitorpb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/console/operations/cluster"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/node/process"
)

func withMetricsHistory(cfg *process.Config) { cfg.Monitor.History = true }

// awaitText polls a page for up to two minutes until it contains text.
func (c *site) awaitText(path, text string) *reply {
	c.t.Helper()
	for range 120 {
		if r := c.get(path); strings.Contains(r.body, text) {
			return r
		}
		time.Sleep(time.Second)
	}
	return c.get(path).has(text)
}

func TestPagesLoadInTimeAndListUnreachableNode(t *testing.T) {
	runNodes(t, 3, func(t *testing.T, c *site) {
		c.awaitText("./", "All is well.").has("3 of 3").lacks("No response")
		c.post("shard-transfer", "shard", "0", "node", "n3").submit("shard-transfer").has("n3 leads the catalog.", "holdfast cluster transfer 0 n3")

		for _, other := range []string{"127.0.0.1", "127.0.0.2"} {
			c.net.Cut(network.Link{From: other, To: "127.0.0.3"})
			c.net.Cut(network.Link{From: "127.0.0.3", To: other})
		}

		check := func(path string) {
			begin := time.Now()
			c.get(path).has("No response from n3.")
			if took := time.Since(begin); took > 600*time.Millisecond {
				t.Errorf("%s took %v, want at most 600ms", path, took)
			}
		}

		for _, path := range []string{"stuck", "./", "node?name=n3", "shard?id=1", "diagnostics"} { // before gossip detects the failure
			check(path)
		}

		c.awaitText("./", "n3 has been down for")
		for _, s := range console.Sections() {
			for i, v := range s.Views {
				if s.Title != "" && (i == 0 || v.Tab) {
					check(page.URL(v.Path))
				}
			}
		}

		c.awaitText("shards", "2 of 3 voters").has(">silent<")
		c.get("node?name=n3").submit("node-remove").status(http.StatusOK).has("holdfast cluster remove n3 --force")
	}, func(cfg *process.Config) {
		cfg.Console.Extra = []page.Section{{Views: []page.View{{Path: "stuck", Load: func(r *page.Request) (any, error) {
			r.GoRequired(func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() })
			return nil, r.Wait()
		}}}}}
	})
}

func TestSlowCallsAreListed(t *testing.T) {
	runNodes(t, 2, func(t *testing.T, c *site) {
		c.awaitText("./", "All is well.")
		c.get("diagnostics").has("No slow calls")
		c.net.Cut(network.Link{From: "127.0.0.2", To: "127.0.0.1"})
		must(corepb.NewClusterClient(c.conn).Health(t.Context(), &corepb.ClusterHealthRequest{})) // slow, because it waits for the unreachable n2
		c.net.HealAll()
		c.get("diagnostics?node=n1&sort=slowest").has(">Health<")
		c.get("diagnostics?q=links").lacks(">Health<")
	})
}

func TestNodeDrainAndRemoveRequireConfirmation(t *testing.T) {
	runNodes(t, 2, func(_ *testing.T, c *site) {
		c.awaitText("./", "All is well.")
		c.get("node?name=n2").submit("node-drain").status(http.StatusConflict).has("no other node can take")
		c.get("cluster").submit("cluster-replicas", "replicas", "1").has("remove a replica on").submit("cluster-replicas", "_name", "1").status(http.StatusOK)

		plan := c.awaitText("node?name=n2", "leads 1 of its 1").submit("node-drain").has("add a replica on n1", "holdfast cluster drain n2")
		c.get("node?name=n2").lacks("Undrain")
		plan.submit("node-drain", "_name", "n2").has("Draining n2.").submit("node-undrain").submit("node-undrain").has("n2 takes replicas again.")
		c.get("node?name=n2").submit("node-drain").submit("node-drain", "_name", "n2")
		c.awaitText("node?name=n2", "Remove…").submit("node-remove").submit("node-remove", "_name", "n2").has("Removed n2.")
		c.get("node?name=n2").status(http.StatusNotFound)
		c.get("cluster-events?node=n2&q=asked").has("asked by").lacks(">n1<")
	}, func(cfg *process.Config) { cfg.Node.OnFatal = func(error) {} }) // by default, a removed node exits
}

func TestShardSplitSubmittedTwiceSplitsOnce(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		plan := c.get("shard?id=1").submit("shard-split").has("keeps the slots 0 to 16383")
		plan.submit("shard-split", "_name", "shard 1").has("split into shards 1 and 3.")
		plan.submit("shard-split", "_name", "shard 1").status(http.StatusConflict)
		c.get("shard?id=3").has("Split from")
		c.get("shard?id=4").status(http.StatusNotFound)
		c.get("search?q=shard+3").has("shard?id=3")
	})
}

func TestChartsShowTrafficWithoutWritingToShards(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		time.Sleep(20 * time.Second)
		shard, _ := c.nodes[0].Node.Group(1)
		before := shard.Applied().Index

		time.Sleep(30 * time.Second)
		if n := shard.Applied().Index - before; n >= 6 {
			t.Errorf("an idle shard applied %d entries during 6 metric samples, want fewer than 6", n)
		}

		must(linkspb.NewLinksClient(c.conn).Create(t.Context(), &linkspb.CreateRequest{LongUrl: "https://example.com"}))
		c.awaitText("./", "Requests per second, newest; links 0.2").has("Latency, p99, newest; links")
		c.get("node?name=n1").has("Disk sync, p99, newest; n1")
		c.get("./?range=24h").has(`aria-current="true">24 hours`)
	}, withMetricsHistory)
}

func TestDiagnosticsAndClusterActionsRequireAdmin(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		admin := c.as("admin:cluster")
		other := c.as("write")
		other.get("node?name=n1").status(http.StatusOK).lacks("Diagnostics", "Drain")
		other.get("node-settings").status(http.StatusForbidden)
		c.as("admin:links").get("cluster").status(http.StatusForbidden)

		form := []string{"node", "n1", "kind", "heap", "shard", "1", "last_slot", "1", "replicas", "1", "_confirmed", "1"}
		for _, a := range append(cluster.Section().Actions, page.Action{Path: "profile"}) {
			other.post(a.Path, form...).status(http.StatusForbidden)
		}

		admin.get("node-settings").golden("node-settings")
		admin.get("versions").has("go1.")
		admin.get("profiles").submit("profile", "node", "n1", "kind", "flight").status(http.StatusConflict)
		if file := admin.post("profile", form...); !strings.Contains(file.header.Get("Content-Disposition"), "holdfast-n1-heap-") || file.body == "" {
			t.Errorf("got %v and %d bytes, want a download", file.header, len(file.body))
		}

		time.Sleep(5 * time.Second)
		seen := make(map[string]bool)
		for _, r := range must(auditpb.NewAuditClient(c.conn).ListRecords(t.Context(), &auditpb.ListRecordsRequest{})).Records {
			seen[r.Operation+" "+r.Outcome] = true
		}

		if !seen["Inspect OK"] || !seen["Profile OK"] || !seen["Profile PERMISSION_DENIED"] {
			t.Errorf("got audit records %v, want Inspect, Profile and a denied Profile", seen)
		}
	}, func(cfg *process.Config) {
		cfg.Auth = true
		cfg.Monitor.Settings = []*monitorpb.NodeSetting{{Name: "auth", Value: "false", Origin: "default"}, {Name: "zone", Value: "<b>", Origin: "file"}}
	})
}

// fakeCluster is a gRPC connection that returns synthetic cluster status and metrics. The last node has a slow disk, and the last
// shard is adding a replica.
type fakeCluster struct {
	grpc.ClientConnInterface
	nodes, shards int
	calls         atomic.Int32
}

func (m *fakeCluster) status() *corepb.ClusterStatusResponse {
	s := &corepb.ClusterStatusResponse{Health: &corepb.ClusterHealth{Healthy: true, MayFail: 1}, Settings: &corepb.ClusterSettings{Replicas: 3}}
	name := func(i int) string { return fmt.Sprint("n", i%m.nodes+1) }
	for i := range m.nodes {
		s.Nodes = append(s.Nodes, &corepb.NodeInfo{NodeId: name(i), Name: name(i), State: "up", Zone: "<a>"})
	}

	for i := range m.shards + 1 {
		x := &corepb.ShardStatus{Info: &corepb.ShardInfo{Shard: uint32(i), Leader: name(i)}}
		for j, state := range []string{"leader", "follower", "follower"} {
			x.Replicas = append(x.Replicas, &corepb.ReplicaStatus{NodeId: name(i + j), Role: "voter", State: state, Lag: new(float64(j)), SizeBytes: new(2048.0)})
		}

		if i == m.shards {
			x.Replicas = append(x.Replicas, &corepb.ReplicaStatus{NodeId: name(i + 3), Role: "learner", State: "follower", Term: new(uint32(1))})
		}
		s.Shards = append(s.Shards, x)
	}

	return s
}

func (m *fakeCluster) Invoke(_ context.Context, _ string, req, resp any, _ ...grpc.CallOption) error {
	m.calls.Add(1)
	switch r := resp.(type) {
	case *corepb.ClusterStatusResponse:
		proto.Merge(r, m.status())
	case *monitorpb.QueryMetricsResponse:
		for _, query := range req.(*monitorpb.QueryMetricsRequest).Queries {
			result := &monitorpb.MetricResult{}
			switch {
			case strings.Contains(query.Metric, "backup_last_success"):
				result.Series = []*monitorpb.MetricSeries{{Name: "n1", Latest: float64(time.Now().Add(-3 * time.Hour).Unix())}}
			case strings.Contains(query.Metric, "sync") && query.Points == 1:
				for i := range m.nodes {
					result.Series = append(result.Series, &monitorpb.MetricSeries{Name: fmt.Sprint("n", i+1), Values: []float64{0.002}})
				}
				result.Series[m.nodes-1].Values[0] = 0.04
			}
			r.Results = append(r.Results, result)
		}
	}

	return nil
}

// mount adds copies of the cluster views to the console, with m as their gRPC connection. Their paths have the prefix "x".
func (m *fakeCluster) mount(cfg *process.Config) {
	for _, s := range []page.Section{cluster.Overview(), cluster.Section()} {
		s.Actions = nil
		for i, v := range s.Views {
			s.Views[i].Path, s.Views[i].Load = "x"+v.Path, func(r *page.Request) (any, error) {
				r.Conn = m
				return v.Load(r)
			}
		}
		cfg.Console.Extra = append(cfg.Console.Extra, s)
	}
}

func TestSmallClusterPagesMatchGolden(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.get("x").has("3 h ago").golden("overview")
		c.get("xshards").golden("shards")
		c.get("xmoves").has("copying the data")
	}, (&fakeCluster{nodes: 4, shards: 2}).mount)
}

func TestLargeClusterPagesStaySmallAndListProblemsFirst(t *testing.T) {
	m := &fakeCluster{nodes: 100, shards: 1000}
	run(t, func(t *testing.T, c *site) {
		for path, want := range map[string]string{
			"x": "the disk of n100 is slow", "xcluster": `<tbody><tr data-key="n100">`, "xshards": `<tbody><tr data-key="1000">`,
			"xshards?node=n50": "0 of 30 rows", "xshards?cursor=1000": `data-key="999"`,
		} {
			size := len(c.get(path).has(want).body)
			if calls := m.calls.Swap(0); size > 40<<10 || calls > 4 {
				t.Errorf("%s: got %d bytes from %d calls, want at most 40 KiB from 4", path, size, calls)
			}
		}
	}, m.mount)
}

func TestRemoveNodeFailsIfNodesShareProcess(t *testing.T) {
	runNodes(t, 2, func(t *testing.T, c *site) {
		c.awaitText("./", "All is well.")
		_, err := corepb.NewClusterClient(c.conn).RemoveNode(t.Context(), &corepb.RemoveNodeRequest{Node: "n2", Force: true})
		if err == nil || !strings.Contains(err.Error(), "share one process") {
			t.Errorf("RemoveNode returned %v, want an error that the nodes share one process", err)
		}
	}, func(cfg *process.Config) { cfg.Nodes = 2 })
}
