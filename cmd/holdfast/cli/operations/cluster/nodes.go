package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newDrain(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "drain NODE", Short: "Move all replicas and votes of a node to other nodes, and wait until it is empty",
		Long: `drain moves everything off a node, for maintenance or before you remove the node. It fails at once if the other
nodes cannot take the replicas. You do not need it to restart a node. With --leaders, the node keeps its replicas and
only stops leading, which also works with three nodes. To put the node back into use, run holdfast cluster undrain.`,
		Example: "  holdfast cluster drain n4 --dry-run\n  holdfast cluster drain n4\n  holdfast cluster drain n3 --leaders", Args: cobra.ExactArgs(1), ValidArgsFunction: completeNode(c, 0),
	}

	dryRun := dryRunFlag(cmd)
	leaders := cmd.Flags().Bool("leaders", false, "move only the leadership")
	cmd.RunE = operationRunE(c, func(ctx context.Context, o *operation, args []string) error {
		plan, err := callWithTimeout(ctx, o.cluster.Drain, &pb.DrainRequest{Node: args[0], DryRun: *dryRun, Leaders: *leaders})
		if err != nil || *dryRun {
			return o.printPlan(plan, err)
		}
		if *leaders {
			return o.waitUntilLeadershipDrained(ctx, args[0], plan)
		}
		if err := o.waitUntilDrained(ctx, args[0]); err != nil {
			return err
		}
		return o.printOutcome(ctx, plan, fmt.Sprintf("%[1]s is empty: stop it, or remove it with holdfast cluster remove %[1]s; to use it again, run holdfast cluster undrain %[1]s", args[0]))
	})

	return cmd
}

// maxStatusDelay is how long a node may return a stale status after another node has confirmed a change.
const maxStatusDelay = 2 * time.Second

// waitUntilDrained waits until a draining node has no replicas.
func (o *operation) waitUntilDrained(ctx context.Context, node string) error {
	o.interruptedHint = fmt.Sprintf("the cluster keeps draining %[1]s; to stop that, run holdfast cluster undrain %[1]s", node)
	begun := time.Now()
	undrained := false
	err := o.waitForSteps(ctx, "drain "+node, func(status *pb.ClusterStatusResponse, _ *pb.PlacementPlan) int {
		n := findNode(status, node)
		if n == nil {
			return 0 // the node was removed in the meantime
		}

		// If the node's state is "up" rather than "draining", another user has undrained it. Ignore that state for the first
		// maxStatusDelay, because the status may predate the drain.
		if undrained = n.State == "up" && time.Since(begun) > maxStatusDelay; undrained {
			return 0
		}
		return replicasOn(status, n.NodeId, false)
	})
	if err == nil && undrained {
		return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("%s is no longer draining: another user ran holdfast cluster undrain", node)}
	}

	return err
}

func newUndrain(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "undrain NODE", Short: "Let a drained node take replicas and lead again, and wait until the cluster is balanced",
		Example: "  holdfast cluster undrain n4", Args: cobra.ExactArgs(1), ValidArgsFunction: completeNode(c, 0),
	}

	dryRun := dryRunFlag(cmd)
	cmd.RunE = operationRunE(c, func(ctx context.Context, o *operation, args []string) error {
		plan, err := callWithTimeout(ctx, o.cluster.Undrain, &pb.UndrainRequest{Node: args[0], DryRun: *dryRun})
		if err != nil || *dryRun {
			return o.printPlan(plan, err)
		}

		o.interruptedHint = hintReplicasMoving
		if err := o.waitForSteps(ctx, "undrain "+args[0], remainingSteps); err != nil {
			return err
		}
		return o.printOutcome(ctx, plan, args[0]+" takes replicas again")
	})

	return cmd
}

func newRemove(c *cli.CLI) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "remove NODE", Short: "Remove a node permanently; a node that is up is drained first",
		Long: `remove takes a node out of the cluster. A node that is up is drained first, and its process stops when it is removed.
If the machine is lost, use --force: the other nodes then replace its replicas. The command fails if a shard or the
catalog would lose its majority. A removed node cannot rejoin. To use the machine again, start a node with an empty data
directory and --join.`,
		Example: "  holdfast cluster remove n4\n  holdfast cluster remove n4 --force     # the machine is lost", Args: cobra.ExactArgs(1), ValidArgsFunction: completeNode(c, 0),
	}

	dryRun := dryRunFlag(cmd)
	cmd.Flags().BoolVar(&force, "force", false, "the machine is lost: replace its replicas without draining it")
	cmd.RunE = operationRunE(c, func(ctx context.Context, o *operation, args []string) error {
		return o.remove(ctx, args[0], force, *dryRun)
	})
	return cmd
}

// remove drains a node unless force is set, removes it from the cluster, and waits until no Raft group has a replica on it.
func (o *operation) remove(ctx context.Context, node string, force, dryRun bool) error {
	status, err := callWithTimeout(ctx, o.cluster.Status, &pb.ClusterStatusRequest{})
	if err != nil {
		return err
	}

	n := findNode(status, node)
	var drainPlan *pb.PlacementPlan

	if n != nil && !force && replicasOn(status, n.NodeId, false) > 0 {
		if n.State == "down" {
			return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("%[1]s is down and still has replicas: start it again or, if the machine is lost, run holdfast cluster remove %[1]s --force", node)}
		}

		drainPlan, err = callWithTimeout(ctx, o.cluster.Drain, &pb.DrainRequest{Node: node, DryRun: dryRun})
		if err != nil || dryRun {
			return o.printPlan(drainPlan, err)
		}

		if err := o.waitUntilDrained(ctx, node); err != nil {
			return err
		}
	}

	req := &pb.RemoveNodeRequest{Node: node, Force: force, DryRun: dryRun}
	if n != nil {
		req.Node = n.NodeId // unlike the name, the id still resolves after removal, for the retry below
	}

	plan, err := callWithTimeout(ctx, o.cluster.RemoveNode, req)
	if errors.Is(err, client.ErrOutcomeUnknown) { // the removed node itself may have handled the call and exited before responding
		plan, err = callWithTimeout(ctx, o.cluster.RemoveNode, req)
	}
	if err != nil || dryRun {
		return o.printPlan(plan, err)
	}

	o.interruptedHint = node + " is removed, and the cluster keeps replacing its replicas"
	if n != nil {
		err = o.waitForSteps(ctx, "remove "+node, func(s *pb.ClusterStatusResponse, _ *pb.PlacementPlan) int { return replicasOn(s, n.NodeId, true) })
	}
	if err != nil {
		return err
	}
	if drainPlan != nil {
		plan = drainPlan
	}

	return o.printOutcome(ctx, plan, node+" is removed")
}

// replicasOn returns the number of shard replicas on a node, plus one if the node is a voter in the catalog. If
// includeCatalogNonVoter is set, a non-voting catalog replica counts too.
func replicasOn(status *pb.ClusterStatusResponse, nodeID string, includeCatalogNonVoter bool) int {
	count := 0
	for _, s := range status.Shards {
		if slices.ContainsFunc(s.Replicas, func(replica *pb.ReplicaStatus) bool {
			return replica.NodeId == nodeID && (s.Info.Shard != 0 || includeCatalogNonVoter || replica.Role == "voter")
		}) {
			count++
		}
	}
	return count
}

// findNode returns the node with the given name or id, or nil.
func findNode(status *pb.ClusterStatusResponse, nameOrID string) *pb.NodeInfo {
	for _, n := range status.Nodes {
		if n.Name == nameOrID || n.NodeId == nameOrID {
			return n
		}
	}
	return nil
}
