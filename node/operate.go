package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/placement"
)

// The methods in this file serve operators. Those that change the cluster only record the desired state in the catalog; the
// reconciler carries it out.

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
func (n *Node) DryRun(change func(*catalog.Topology)) []catalog.Step {
	t := n.topology.current()
	if t == nil {
		return nil
	}
	return placement.DryRun(t, n.members.view(), change)
}

// RepairStatus returns the state of repairs from this node's point of view.
func (n *Node) RepairStatus() nodestatus.Repair {
	t := n.topology.current()
	if t == nil {
		return nodestatus.Repair{}
	}

	v := n.members.view()
	return nodestatus.Repair{
		DownFor: v.DownFor, RepairAfter: placement.RepairAfter(&t.Cluster), Partitioned: placement.Partitioned(t, v),
		CatalogVoters: placement.VotersNeeded(t, v), ZoneFaultTolerant: placement.ZoneFaultTolerant(t, v),
	}
}

// DiskFree returns the free space in bytes for the data directory.
func (n *Node) DiskFree() (uint64, bool) {
	u, err := n.dir.Usage()
	return u.AvailBytes, err == nil
}

// truncationTimeout is how long a purge tries to truncate the logs. It is longer than a log is retained after a snapshot was sent.
const truncationTimeout = 3 * time.Minute

// Purge removes from this node's files whatever the cluster had deleted or overwritten before the call. It calls onStep with a
// description of each step. If a log cannot be truncated, Purge still rewrites the files, and then returns an error. The caller must not
// close the node before Purge returns.
func (n *Node) Purge(ctx context.Context, onStep func(string)) error {
	if n.space.full.Load() || n.space.low.Load() {
		return errors.New("the disk has too little free space to rewrite the files: add disk space")
	}

	// Truncating a log also writes the changes that are only in memory to the state database.
	onStep("truncating the Raft logs")
	truncateErr := n.truncateLogs(ctx)

	onStep("rewriting the Raft logs")
	logsErr := errors.Join(n.stores.catalogLog.Purge(ctx), n.stores.shardLogs.Purge(ctx))

	onStep("rewriting the state database")
	return errors.Join(truncateErr, logsErr, n.stores.state.Purge(ctx))
}

// truncateLogs deletes all entries that were committed before the call from the logs of this node.
func (n *Node) truncateLogs(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, truncationTimeout)
	defer cancel()

	// After a start or a move, the disk can hold data of replicas that are not open.
	if err := sleep.Until(ctx, reconcileEvery, func() bool { return n.replicas.matches(n.topology.recorded()) }); err != nil {
		return fmt.Errorf("wait until replicas are opened or removed: %w", err)
	}

	errs := n.replicas.forEach(func(m *localReplica) error {
		index, err := n.commitNoop(ctx, m.ID())
		if err == nil {
			err = m.ForceTruncation(ctx, index)
		}
		if err != nil {
			return fmt.Errorf("truncate the log of shard %d: %w", m.ID(), err)
		}
		return nil
	})
	return errors.Join(errs...)
}

// commitNoop appends a command without effect to a group's log and returns its index. It retries until ctx ends. A log always keeps
// its last entry, which could otherwise be the command that erased a user.
func (n *Node) commitNoop(ctx context.Context, group uint32) (uint64, error) {
	for {
		// The frame is anonymous, because the gateway's client ID would extend the life of the results in its window.
		out, err := n.Propose(ctx, group, &fsm.Frame{Deadline: n.Now(group) + fsm.MaxDeadline/2, Calls: []fsm.Call{fsm.Noop()}})
		if err == nil {
			err = out.Err()
		}
		if err == nil {
			return out.Index, nil
		}

		if sleep.Jittered(ctx, retryMax) != nil {
			return 0, err
		}
	}
}
