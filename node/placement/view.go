// Package placement plans which node has which replica. It is pure: a plan depends only on the catalog and on which
// nodes are alive. The leader of the catalog plans for the cluster (plan.go) and for the catalog's own group
// (voters.go). The leader of each shard changes its Raft group until it matches the catalog (group.go). Every step can
// be repeated, so a crash of any node between two steps does no harm.
package placement

import (
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

const (
	// DefaultRepairAfter is how long a node may be away before its replicas are replaced.
	DefaultRepairAfter = 5 * time.Minute
	// learnerAway is how long a node without a vote may be away before it is given up.
	learnerAway = 30 * time.Second
	// nodeChanges is how many replicas a node may receive at the same time, and nodeMoves how many of them only to
	// balance. In small clusters, they are also the limits for the whole cluster.
	nodeChanges = 8
	nodeMoves   = 2
	// maxChanges is how many shards may change at the same time in a cluster of any size. One node may lead them all,
	// and its snapshots, which share one rate, must not stall.
	maxChanges = 64
)

// View is what a node knows about the others.
type View struct {
	// Away is how long nodes have been away. It does not contain live nodes.
	Away map[string]time.Duration
	// Full contains the nodes whose disks are nearly full.
	Full map[string]bool
	// Catalog contains the members of the catalog's Raft group, by node. The value is true for voters.
	Catalog map[string]bool
}

// Abandoned reports whether a node that has not joined yet has been away for too long.
func Abandoned(v View, node string) bool { return v.Away[node] >= learnerAway }

func (v View) alive(node string) bool { return v.Away[node] == 0 }

// RepairAfter returns how long a node may be away before its replicas are replaced; 0 means forever.
func RepairAfter(c *catalog.Cluster) time.Duration {
	switch {
	case c.RepairAfter < 0:
		return 0
	case c.RepairAfter == 0:
		return DefaultRepairAfter
	}
	return time.Duration(c.RepairAfter) * time.Millisecond
}

// Partitioned reports whether more than a third of the nodes with replicas or votes are away. That may be a partition,
// so no replicas are replaced until it ends.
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
	return v.Catalog[node] || Replicas(t, node) > 0
}

// Replicas returns the number of replicas of shards on a node.
func Replicas(t *catalog.Topology, node string) int {
	count := 0
	for i := range t.Shards {
		if _, ok := find(&t.Shards[i], node); ok {
			count++
		}
	}
	return count
}

func find(s *catalog.Shard, node string) (catalog.Replica, bool) {
	i := slices.IndexFunc(s.Replicas, func(r catalog.Replica) bool { return r.Node == node })
	if i < 0 {
		return catalog.Replica{}, false
	}
	return s.Replicas[i], true
}

// fate is what happens to a node's replicas.
type fate int

const (
	stays fate = iota
	moves      // the node is draining
	lost       // the node was removed or has been away for too long
)

// fates returns the fate of each node whose replicas do not stay.
func fates(t *catalog.Topology, v View) map[string]fate {
	after := RepairAfter(&t.Cluster)
	if after > 0 && Partitioned(t, v) {
		after = 0
	}

	judged := make(map[string]fate, len(t.Nodes))
	for i := range t.Nodes {
		n := &t.Nodes[i]
		switch {
		case n.State == catalog.Removed, after > 0 && v.Away[n.ID] >= after:
			judged[n.ID] = lost
		case n.State == catalog.Draining:
			judged[n.ID] = moves
		}
	}

	return judged
}
