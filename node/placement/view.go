// Package placement decides which nodes host which replicas. It does no I/O: a plan depends only on the catalog and on a
// View of the nodes. The catalog's leader plans for the shards (plan.go) and for the catalog's own group (voters.go). The
// leader of each shard then reconciles its Raft group with the catalog (group.go). Every step is idempotent, so any node
// may crash between two steps.
package placement

import (
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

const (
	// DefaultRepairAfter is how long a node may be unreachable before its replicas are replaced.
	DefaultRepairAfter = 5 * time.Minute
	// learnerTimeout is how long a non-voting node may be unreachable before its learner replica, or its join, is cancelled.
	learnerTimeout = 30 * time.Second
	// maxIncomingPerNode is how many replicas a node may receive concurrently, and maxMovesPerNode is how many of those
	// may be for rebalancing. In small clusters, these are also the cluster-wide limits.
	maxIncomingPerNode = 8
	maxMovesPerNode    = 2
	// maxChanges is how many shards may change concurrently in a cluster of any size. One node may lead all of them. Its
	// snapshot transfers share one rate limit, so too many at once would stall.
	maxChanges = 64
)

// View is one node's view of the state of the other nodes.
type View struct {
	// DownFor is how long each unreachable node has been down. Live nodes are not in the map.
	DownFor map[string]time.Duration
	// DiskFull contains the nodes whose disks are nearly full.
	DiskFull map[string]bool
	// Catalog contains the members of the catalog's Raft group, by node. The value is true for voters.
	Catalog map[string]bool
}

// JoinTimedOut reports whether a node that is still joining has been unreachable for too long.
func JoinTimedOut(v View, node string) bool { return v.DownFor[node] >= learnerTimeout }

func (v View) alive(node string) bool { return v.DownFor[node] == 0 }

// RepairAfter returns how long a node may be unreachable before its replicas are replaced; 0 means forever.
func RepairAfter(c *catalog.Cluster) time.Duration {
	switch {
	case c.RepairAfter < 0:
		return 0
	case c.RepairAfter == 0:
		return DefaultRepairAfter
	}
	return time.Duration(c.RepairAfter) * time.Millisecond
}

// Partitioned reports whether more than a third of the nodes are unreachable, ignoring unreachable nodes that have neither
// a replica nor a catalog vote. The cause may be a network partition, so no replicas are replaced while this is true.
func Partitioned(t *catalog.Topology, v View) bool {
	all := 0
	away := 0
	for i := range t.Nodes {
		n := &t.Nodes[i]
		if n.State == catalog.Removed || (!v.alive(n.ID) && !hasReplicas(t, v, n.ID)) {
			continue
		}

		all++
		if !v.alive(n.ID) {
			away++
		}
	}
	return away*3 > all
}

// hasReplicas reports whether a node has a replica of a shard or a vote in the catalog.
func hasReplicas(t *catalog.Topology, v View, node string) bool {
	return v.Catalog[node] || ReplicaCount(t, node) > 0
}

// ReplicaCount returns the number of replicas of shards on a node.
func ReplicaCount(t *catalog.Topology, node string) int {
	count := 0
	for i := range t.Shards {
		if _, ok := t.Shards[i].ReplicaOn(node); ok {
			count++
		}
	}
	return count
}

// disposition says whether a node's replicas stay, must be moved, or must be replaced. Higher values are more urgent.
type disposition int

const (
	nodeStays    disposition = iota
	nodeDraining             // the node is draining
	nodeLost                 // the node was removed or has been unreachable for too long
)

// dispositions returns the disposition of each node whose replicas must be moved or replaced. Other nodes have no entry.
func dispositions(t *catalog.Topology, v View) map[string]disposition {
	repairAfter := RepairAfter(&t.Cluster)
	if repairAfter > 0 && Partitioned(t, v) {
		repairAfter = 0
	}

	byNode := make(map[string]disposition, len(t.Nodes))
	for i := range t.Nodes {
		n := &t.Nodes[i]
		switch {
		case n.State == catalog.Removed, repairAfter > 0 && v.DownFor[n.ID] >= repairAfter:
			byNode[n.ID] = nodeLost
		case n.State == catalog.Draining:
			byNode[n.ID] = nodeDraining
		}
	}

	return byNode
}
