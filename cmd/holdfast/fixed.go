package main

import (
	"log/slog"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// warnFixed warns about flags that only apply to a new cluster and differ from the existing one.
func (c *serverConfig) warnFixed(t *catalog.Topology, logger *slog.Logger) {
	original := 0
	for i := range t.Shards {
		if t.Shards[i].Parent == 0 {
			original++
		}
	}

	if c.given("shards") && c.shards != original && c.shards != len(t.Shards) {
		logger.Warn("--shards has no effect on an existing cluster: use holdfast cluster split", "flag", c.shards, "cluster", len(t.Shards))
	}
	if c.given("replicas") && c.replicas != t.Cluster.Replicas {
		logger.Warn("--replicas has no effect on an existing cluster: use holdfast cluster replicas", "flag", c.replicas, "cluster", t.Cluster.Replicas)
	}
}
