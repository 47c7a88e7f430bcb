package cluster

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Node is the node on which the services run. Group 0 is the catalog, and the others are shards.
type Node interface {
	serve.Node
	// Serving returns an error if clients should prefer another node.
	Serving() error
	// UnresponsivePeers returns, by node id, how long each unresponsive peer has failed to respond to this node.
	UnresponsivePeers() map[string]time.Duration
	Alive(nodeID string) bool
	// Statuses asks all nodes for their status. Nodes that do not respond are missing in the result.
	Statuses(ctx context.Context) map[string]NodeStatus
	// LocalReplicas returns the status of the replicas on this node.
	LocalReplicas() []ReplicaStatus
	// Transfer transfers the leadership of a Raft group to a node.
	Transfer(ctx context.Context, group uint32, nodeID string) error
	// Skip resumes a group by skipping the command at which all its replicas have halted. leader is a node id.
	Skip(ctx context.Context, leader string, group uint32, index uint64, gone []string) error
	// ResetTime sets the shard time of a group to its leader's clock. leader is a node id.
	ResetTime(ctx context.Context, leader string, group uint32) error
	// Purge removes deleted data from this node's files, and calls onStep with a description of each step.
	Purge(ctx context.Context, onStep func(string)) error
	Placement
	Machine
}

// Placement changes where replicas are. The calls only record the intended state. The nodes then move the replicas.
type Placement interface {
	// SetNode changes the state of a node. Removing a node that still has replicas needs force.
	SetNode(ctx context.Context, nodeID string, state catalog.NodeState, force bool, reason string) error
	// CheckRemove returns nil if SetNode would remove the node.
	CheckRemove(nodeID string, force bool) error
	// Configure changes settings of the cluster.
	Configure(ctx context.Context, settings catalog.SetCluster) error
	// SplitSlots splits a shard's slot range in half, provided that the shard still owns the given slots. If it returns both a child
	// and an error, the split has begun and will finish in the background.
	SplitSlots(ctx context.Context, shard uint32, slots fsm.SlotRange, reason string) (child uint32, err error)
	// DryRun returns the placement steps that a change of the topology would cause. It calls change with a copy of the
	// topology. If change is nil, it returns the steps that are still pending for the current topology.
	DryRun(change func(*catalog.Topology)) []catalog.Step
	RepairStatus() nodestatus.Repair
}

// Machine reports the state of the machine on which the node runs.
type Machine interface {
	// DiskFree returns the free space on the disk of the data directory. ok is false if it is unknown.
	DiskFree() (bytes uint64, ok bool)
	// WallClock returns the time of the machine's clock.
	WallClock() time.Time
	// ClockOffset returns how far the node's clock is ahead of the other nodes' clocks. ok is false until they have
	// been compared.
	ClockOffset() (ahead time.Duration, ok bool)
}

// NodeStatus is the status that a node reports about itself.
type NodeStatus struct {
	nodestatus.Report
	Replicas []ReplicaStatus
	// SlowSync is the typical latency of a disk write if the disk is slow, and 0 otherwise.
	SlowSync time.Duration
}

// ReplicaStatus is the status of a replica.
type ReplicaStatus struct {
	Group                 uint32
	ReplicaID, State      string
	Members               []nodestatus.Member // of the group, as this replica knows them
	Term, Commit, Applied uint64
	SizeBytes             uint64
	Queued                int
	SweepLag              time.Duration
	Entries, Commands     uint64
	// Checksum is the log index at which the state was last hashed. Diverged counts how often a replica's state differed from the
	// others.
	Checksum, Diverged uint64
	// Halted is nil unless the replica cannot apply an entry.
	Halted *fsm.Fault
	// Starting is true on a leader that does not serve yet. Ahead is then unknown.
	Starting bool
	// Ahead is shard time minus the node's clock, on a leader. Rewinding is true while shard time is being set back.
	Ahead     time.Duration
	Rewinding bool
	// Caches and Busy are only known for the replicas of this node.
	Caches []fsm.CacheUsage
	Busy   time.Duration
}
