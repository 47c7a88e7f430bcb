package cluster

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Commands that move replicas store the desired placement in the catalog and then wait until the cluster has reached it.
// If the command is interrupted, the cluster keeps moving the replicas.

const (
	pollInterval = 300 * time.Millisecond
	// stallTimeout is how long a command keeps waiting while the cluster makes no progress or does not respond.
	stallTimeout = 30 * time.Second
)

// operation holds the state of a command that changes the cluster and may wait for the change to complete.
type operation struct {
	*cli.CLI
	cluster pb.ClusterClient
	// interruptedHint is printed if the command is interrupted. It says what the cluster does next.
	interruptedHint string
}

const hintReplicasMoving = "the cluster keeps moving replicas"

// runOperation connects to the cluster and calls do, without an overall timeout. If the user interrupts the command, the
// error contains the operation's interruptedHint.
func runOperation(c *cli.CLI, cmd *cobra.Command, do func(context.Context, *operation) error) error {
	ctx := cmd.Context()
	cl, err := c.Dial(ctx)
	if err != nil {
		return err
	}

	o := &operation{CLI: c, cluster: pb.NewClusterClient(cl.Conn()), interruptedHint: "run holdfast cluster status to see what has changed"}
	err = cli.WithExitCode(errors.Join(do(ctx, o), cl.Close()))
	if err != nil && ctx.Err() != nil {
		return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("interrupted: %s", o.interruptedHint)}
	}
	return err
}

// operationRunE returns the RunE of a command that does all its work within runOperation.
func operationRunE(c *cli.CLI, do func(ctx context.Context, o *operation, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		return runOperation(c, cmd, func(ctx context.Context, o *operation) error { return do(ctx, o, args) })
	}
}

// callWithTimeout invokes the RPC f with a timeout of cli.CallTimeout.
func callWithTimeout[Q, R any](ctx context.Context, f func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) (R, error) {
	ctx, cancel := context.WithTimeout(ctx, cli.CallTimeout)
	defer cancel()
	return f(ctx, req)
}

// waitForSteps polls the cluster's status and placement plan until countRemaining, which returns the number of remaining steps,
// returns 0. It fails after stallTimeout without progress. label is the operation's name in the progress bar and in errors.
func (o *operation) waitForSteps(ctx context.Context, label string, countRemaining func(*pb.ClusterStatusResponse, *pb.PlacementPlan) int) error {
	bar := o.Progress(label, 0)
	defer bar.Done()

	maxLeft := 0
	lastLeft := -1
	lastProgress := time.Now()
	for {
		status, err := callWithTimeout(ctx, o.cluster.Status, &pb.ClusterStatusRequest{})
		var plan *pb.PlacementPlan
		if err == nil {
			plan, err = callWithTimeout(ctx, o.cluster.Plan, &pb.PlanRequest{})
		}

		if err == nil {
			n := countRemaining(status, plan)
			if n == 0 {
				return nil
			}
			if n != lastLeft || plan.UnderWay > 0 {
				lastLeft, lastProgress = n, time.Now()
			}

			maxLeft = max(maxLeft, n)
			bar.Set(int64(maxLeft-n), int64(maxLeft))
		}

		if time.Since(lastProgress) > stallTimeout {
			if err != nil {
				return err
			}
			return noProgressError(label, status.Health)
		}

		if err := sleep.For(ctx, pollInterval); err != nil {
			return err
		}
	}
}

// noProgressError returns the error for an operation that has stalled, followed by the cluster's health advice.
func noProgressError(label string, h *pb.ClusterHealth) error {
	err := fmt.Errorf("%s: no progress for %v; the cluster continues when it can", label, stallTimeout)
	for _, line := range h.Advice {
		err = fmt.Errorf("%w\n%s", err, line)
	}
	return &cli.ExitError{Code: cli.ExitRejected, Err: err}
}

// remainingSteps returns the number of placement steps that are planned or in progress. A joining node adds one, because the plan does
// not include it yet.
func remainingSteps(s *pb.ClusterStatusResponse, p *pb.PlacementPlan) int {
	left := len(p.Steps) + int(p.UnderWay)
	for _, n := range s.Nodes {
		if n.State == "joining" {
			left++
		}
	}
	return left
}

// planTable lists the steps of a plan.
func planTable(p *pb.PlacementPlan) *cli.Table {
	t := &cli.Table{Header: []string{"shard", "step", "node", "reason"}}
	for _, s := range p.Steps {
		t.Add(strconv.Itoa(int(s.Shard)), s.Action, s.Node, s.Reason)
	}

	if len(p.Steps) == 0 {
		return cli.TextTable("no replica needs to move")
	}
	return t
}

func dryRunFlag(cmd *cobra.Command) *bool {
	return cmd.Flags().Bool("dry-run", false, "only list the replicas that would move, and why")
}

func newRebalance(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "rebalance", Short: "Wait until replicas are spread evenly over the nodes",
		Long: `While all nodes are up, the cluster automatically balances replicas over nodes and zones, two at a time.
rebalance waits until no replica needs to move.`,
		Example: "  holdfast cluster rebalance\n  holdfast cluster rebalance --dry-run", Args: cobra.NoArgs,
	}

	dryRun := dryRunFlag(cmd)
	cmd.RunE = operationRunE(c, func(ctx context.Context, o *operation, _ []string) error {
		plan, err := callWithTimeout(ctx, o.cluster.Plan, &pb.PlanRequest{})
		if err != nil || *dryRun {
			return o.printPlan(plan, err)
		}

		o.interruptedHint = hintReplicasMoving
		if err := o.waitForSteps(ctx, "rebalance", remainingSteps); err != nil {
			return err
		}
		return o.printOutcome(ctx, plan, "the cluster is balanced")
	})

	return cmd
}

// printPlan returns err if it is not nil. Otherwise it prints plan, as the output of a dry run.
func (o *operation) printPlan(plan *pb.PlacementPlan, err error) error {
	if err != nil {
		return err
	}
	return o.Print(plan, planTable(plan))
}

// printOutcome prints text, plus advice if the cluster is not healthy. With -o json or yaml it prints the plan instead.
func (o *operation) printOutcome(ctx context.Context, plan *pb.PlacementPlan, text string) error {
	t := cli.TextTable(text)
	if h, err := callWithTimeout(ctx, o.cluster.Health, &pb.ClusterHealthRequest{}); err == nil && !h.Healthy {
		addHealth(t, "the cluster is ", h)
	}
	return o.Print(plan, t)
}

func newReplicas(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "replicas N", Short: "Set the number of voters per shard, and wait until all shards have them",
		Long: `replicas sets the number of voters in each shard. With 3 voters the cluster tolerates one failed node, with 5 it
tolerates two. The cluster needs at least that many nodes.`,
		Example: `  holdfast cluster replicas 5 --dry-run
  holdfast cluster replicas 5`, Args: cobra.ExactArgs(1),
	}

	dryRun := dryRunFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		n, err := strconv.ParseUint(args[0], 10, 8)
		if err != nil {
			return cli.UsageErrorf("N is %q: use a number from 1 to 9", args[0])
		}

		return runOperation(c, cmd, func(ctx context.Context, o *operation) error {
			plan, err := callWithTimeout(ctx, o.cluster.Configure, &pb.ConfigureRequest{Replicas: new(uint32(n)), DryRun: *dryRun})
			if err != nil || *dryRun {
				return o.printPlan(plan, err)
			}

			o.interruptedHint = hintReplicasMoving
			err = o.waitForSteps(ctx, "replicas", func(s *pb.ClusterStatusResponse, p *pb.PlacementPlan) int {
				left := remainingSteps(s, p)
				if left == 0 && !s.Healthy {
					return 1
				}
				return left
			})
			if err != nil {
				return err
			}

			return o.printOutcome(ctx, plan, "replicas of each shard: "+args[0])
		})
	}

	return cmd
}

func newRepairAfter(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "repair-after TIME|off", Short: "Set how long a node may be down before its replicas are replaced",
		Example: "  holdfast cluster repair-after 10m\n  holdfast cluster repair-after off", Args: cobra.ExactArgs(1),
	}

	dryRun := dryRunFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var after time.Duration
		if args[0] != "off" {
			var err error
			if after, err = time.ParseDuration(args[0]); err != nil || after < time.Second {
				return cli.UsageErrorf("TIME is %q: use a duration such as 90s, 10m or 2h, or off", args[0])
			}
		}

		return runOperation(c, cmd, func(ctx context.Context, o *operation) error {
			o.interruptedHint = "the setting may or may not have changed"
			plan, err := callWithTimeout(ctx, o.cluster.Configure, &pb.ConfigureRequest{RepairAfter: new(after.Seconds()), DryRun: *dryRun})
			if err != nil || *dryRun {
				return o.printPlan(plan, err)
			}

			text := "the replicas of a node that is down are replaced after " + cli.FormatDuration(after)
			switch {
			case after == 0:
				text = "the replicas of a node that is down are not replaced"
			case after < time.Minute:
				text += "; this includes a node that takes longer to restart"
			}
			return o.Print(plan, cli.TextTable(text))
		})
	}

	return cmd
}
