package cluster

import (
	"runtime/debug"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// collector exports the cluster and machine metrics that a node can compute locally, without calling other nodes.
type collector struct {
	node            Node
	version, commit string
}

// NewCollector returns the metrics of the cluster and the machine.
func NewCollector(n Node) prometheus.Collector {
	c := &collector{node: n}
	if info, ok := debug.ReadBuildInfo(); ok {
		c.version = info.Main.Version
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" {
				c.commit = s.Value
			}
		}
	}
	return c
}

// Describe implements prometheus.Collector. It describes nothing, because the set of metrics depends on the state of the node.
func (*collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(name, help string, value float64, labels prometheus.Labels) {
		ch <- prometheus.MustNewConstMetric(prometheus.NewDesc("holdfast_"+name, help, nil, labels), prometheus.GaugeValue, value)
	}

	build := prometheus.Labels{"version": c.version, "commit": c.commit, "level": strconv.Itoa(fsm.Level)}
	gauge("build_info", "Always 1. The labels describe the build.", 1, build)
	if free, ok := c.node.DiskFree(); ok {
		gauge("disk_free_bytes", "Free disk space for the data directory.", float64(free), nil)
	}

	if ahead, ok := c.node.ClockOffset(); ok {
		gauge("clock_offset_seconds", "How far this node's clock is ahead of the median of the other nodes' clocks.", ahead.Seconds(), nil)
	}

	t := c.node.Topology()
	if t == nil {
		return
	}

	gauge("cluster_shards", "Number of shards, without the catalog. It grows with each split.", float64(len(t.Shards)), nil)
	gauge("cluster_splits_unfinished", "Splits that have begun and not finished.", float64(len(unfinishedSplits(t))), nil)

	alive := slices.DeleteFunc(t.Members(), func(n catalog.Node) bool { return !c.node.Alive(n.ID) })
	gauge("cluster_members", "Number of nodes in the cluster.", float64(len(t.Members())), nil)
	gauge("cluster_members_alive", "Number of nodes in the cluster that this node sees alive, including itself.", float64(len(alive)), nil)

	catalogVoters, silent := c.node.RepairStatus().CatalogVoters, c.node.UnresponsivePeers()
	for _, r := range c.node.LocalReplicas() {
		if r.State != "leader" {
			continue
		}

		want := t.Cluster.Replicas
		if r.Group == serve.CatalogGroup {
			want = catalogVoters
		}

		shard := prometheus.Labels{"shard": strconv.Itoa(int(r.Group))}
		gauge("shard_missing_voters", "Voters of the shard that are missing or do not respond. Only on the node that leads the shard.",
			float64(max(want-c.aliveVoters(r.Members, silent), 0)), shard)
		gauge("shard_time_offset_seconds", "Shard time minus this node's clock. Only on the node that leads the shard.", r.Ahead.Seconds(), shard)
	}
}

func (c *collector) aliveVoters(members []nodestatus.Member, silent map[string]time.Duration) int {
	count := 0
	for _, m := range members {
		if node := catalog.NodeOf(m.ReplicaID); m.Voter && c.node.Alive(node) && silent[node] < cutOffAfter {
			count++
		}
	}
	return count
}
