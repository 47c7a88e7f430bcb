package main

import (
	"log/slog"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// warnBootstrapOnlyFlags warns if --shards or --replicas differs from the existing cluster. These flags only take effect at bootstrap.
func (c *serverConfig) warnBootstrapOnlyFlags(t *catalog.Topology, logger *slog.Logger) {
	initialShards := 0
	for i := range t.Shards {
		if t.Shards[i].Parent == 0 {
			initialShards++
		}
	}

	if c.given("shards") && c.shards != initialShards && c.shards != len(t.Shards) {
		logger.Warn("--shards has no effect on an existing cluster: use holdfast cluster split", "flag", c.shards, "cluster", len(t.Shards))
	}
	if c.given("replicas") && c.replicas != t.Cluster.Replicas {
		logger.Warn("--replicas has no effect on an existing cluster: use holdfast cluster replicas", "flag", c.replicas, "cluster", t.Cluster.Replicas)
	}
}
