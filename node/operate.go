package node

import (
	"context"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

// The methods in this file serve operators. Those that change something only record the desired state in the catalog; the reconciler
// carries it out.

// SetNode changes the state of a member. Removing a node that still has replicas requires force, and fails even then if a shard would
// lose its quorum.
func (n *Node) SetNode(ctx context.Context, nodeID string, state catalog.NodeState, force bool, reason string) error {
	if state == catalog.Removed {
		if err := n.CheckRemove(nodeID, force); err != nil {
			return err
		}
	}

	_, err := n.catalog.command(ctx, catalog.Call(catalog.OpSetNode, catalog.SetNode{Node: nodeID, State: state, Reason: reason}))
	return err
}

// CheckRemove returns the error with which SetNode would reject the removal of a node, or nil.
func (n *Node) CheckRemove(nodeID string, force bool) error {
	t := n.topology.current()
	if t == nil {
		return fmt.Errorf("%w: the node does not know its cluster yet", fsm.ErrClosed)
	}

	if err := placement.CheckRemove(t, n.members.view(), nodeID, force); err != nil {
		return fsm.Errorf(fsm.Conflict, "%v", err)
	}
	return nil
}

// Configure changes settings of the cluster.
func (n *Node) Configure(ctx context.Context, settings catalog.SetCluster) error {
	_, err := n.catalog.command(ctx, catalog.Call(catalog.OpSetCluster, settings))
	return err
}

// DryRun returns the placement steps that would follow from change, which is applied to a copy of the topology. If change is nil, it
// returns the steps that are currently outstanding.
func (n *Node) DryRun(change func(*catalog.Topology)) []placement.Step {
	t := n.topology.current()
	if t == nil {
		return nil
	}
	return placement.DryRun(t, n.members.view(), change)
}

// RepairStatus describes how the cluster will react to members that are down.
type RepairStatus struct {
	// DownFor maps the IDs of absent members to how long they have been down.
	DownFor map[string]time.Duration
	// RepairAfter is how long a node may be down before its replicas are replaced; 0 means forever.
	RepairAfter time.Duration
	// Partitioned is true if so many nodes are down that a network partition is assumed, and no replicas are replaced.
	Partitioned bool
	// CatalogVoters is how many voters the catalog's group should have.
	CatalogVoters int
	// ZoneFaultTolerant reports whether replicas can be placed so that any one zone may fail.
	ZoneFaultTolerant bool
}

// RepairStatus returns the state of repairs from this node's point of view.
func (n *Node) RepairStatus() RepairStatus {
	t := n.topology.current()
	if t == nil {
		return RepairStatus{}
	}

	v := n.members.view()
	return RepairStatus{
		DownFor: v.DownFor, RepairAfter: placement.RepairAfter(&t.Cluster), Partitioned: placement.Partitioned(t, v),
		CatalogVoters: placement.VotersNeeded(t, v), ZoneFaultTolerant: placement.ZoneFaultTolerant(t, v),
	}
}

// DiskFree returns the free space in bytes for the data directory.
func (n *Node) DiskFree() (uint64, bool) {
	u, err := n.dir.Usage()
	return u.AvailBytes, err == nil
}
