package cluster

import (
	"runtime/debug"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// collector exports the cluster and machine metrics that a node can compute locally, without calling other nodes.
type collector struct {
	node                                                        Node
	missingVoters, members, alive, diskFree, clockOffset, build *prometheus.Desc
	shards, splitting, shardTime                                *prometheus.Desc
	version, commit                                             string
}

// NewCollector returns the metrics of the cluster and the machine.
func NewCollector(n Node) prometheus.Collector {
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc("holdfast_"+name, help, labels, nil)
	}

	c := &collector{
		node:          n,
		missingVoters: desc("shard_missing_voters", "Voters of the shard that are missing or do not respond. Only on the node that leads the shard.", "shard"),
		members:       desc("cluster_members", "Number of nodes in the cluster."),
		alive:         desc("cluster_members_alive", "Number of nodes in the cluster that this node sees alive, including itself."),
		diskFree:      desc("disk_free_bytes", "Free disk space for the data directory."),
		clockOffset:   desc("clock_offset_seconds", "How far this node's clock is ahead of the median of the other nodes' clocks."),
		build:         desc("build_info", "Always 1. The labels describe the build.", "version", "commit", "level"),

		shards:    desc("cluster_shards", "Number of shards, without the catalog. It grows with each split."),
		shardTime: desc("shard_time_offset_seconds", "Shard time minus this node's clock. Only on the node that leads the shard.", "shard"),
		splitting: desc("cluster_splits_unfinished", "Splits that have begun and not finished."),
	}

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

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{c.missingVoters, c.members, c.alive, c.diskFree, c.clockOffset, c.build, c.shards, c.splitting, c.shardTime} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, value float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, value, labels...)
	}

	gauge(c.build, 1, c.version, c.commit, strconv.Itoa(fsm.Level))
	if free, ok := c.node.DiskFree(); ok {
		gauge(c.diskFree, float64(free))
	}

	if ahead, ok := c.node.ClockOffset(); ok {
		gauge(c.clockOffset, ahead.Seconds())
	}

	t := c.node.Topology()
	if t == nil {
		return
	}

	gauge(c.shards, float64(len(t.Shards)))
	gauge(c.splitting, float64(len(unfinishedSplits(t))))

	members := 0
	alive := 0
	for i := range t.Nodes {
		if t.Nodes[i].State == catalog.Removed {
			continue
		}
		members++
		if c.node.Alive(t.Nodes[i].ID) {
			alive++
		}
	}

	gauge(c.members, float64(members))
	gauge(c.alive, float64(alive))

	catalogVoters, silent := c.node.RepairStatus().CatalogVoters, c.node.UnresponsivePeers()
	for _, r := range c.node.LocalReplicas() {
		if r.State != "leader" {
			continue
		}

		want := t.Cluster.Replicas
		if r.Group == serve.CatalogGroup {
			want = catalogVoters
		}

		gauge(c.missingVoters, float64(max(want-c.aliveVoters(r.Members, silent), 0)), strconv.Itoa(int(r.Group)))
		gauge(c.shardTime, r.Ahead.Seconds(), strconv.Itoa(int(r.Group)))
	}
}

func (c *collector) aliveVoters(members []Member, silent map[string]time.Duration) int {
	count := 0
	for _, m := range members {
		if node := nodeOf(m.ReplicaID); m.Voter && c.node.Alive(node) && silent[node] < cutOffAfter {
			count++
		}
	}
	return count
}
