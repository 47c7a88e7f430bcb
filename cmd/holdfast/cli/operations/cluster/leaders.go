package cluster

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newTransfer(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "transfer SHARD [NODE]", Short: "Make a node the leader of a shard, and keep it there; shard 0 is the catalog",
		Long: `transfer moves the leadership of a shard to a node. Leadership is pinned to that node, and returns to it after a failure,
until you use --release. An unhealthy or drained node still gives up leadership.`,
		Example: "  holdfast cluster transfer 2 n2\n  holdfast cluster transfer 2 --release", Args: cobra.RangeArgs(1, 2), ValidArgsFunction: completeNode(c, 1),
	}

	release := cmd.Flags().Bool("release", false, "let the cluster choose the shard's leader again")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		shard, err := strconv.ParseUint(args[0], 10, 32)
		if err != nil {
			return cli.UsageErrorf("SHARD %q is not a number", args[0])
		}
		if *release == (len(args) == 2) {
			return cli.UsageErrorf("give either a NODE or --release")
		}

		req := &pb.TransferLeaderRequest{Shard: uint32(shard), Release: *release}
		text := "the cluster chooses the leader of shard " + args[0]
		if !*release {
			req.Node = args[1]
			text = "shard " + args[0] + " is led by " + args[1]
		}

		return runOperation(c, cmd, func(ctx context.Context, o *operation) error {
			resp, err := callWithTimeout(ctx, o.cluster.TransferLeader, req)
			if err != nil {
				return err
			}
			return c.Print(resp, cli.TextTable(text))
		})
	}

	return cmd
}

// waitUntilLeadershipDrained implements the wait of drain --leaders. It waits until every Raft group has a leader other than node, and
// then prints the outcome.
func (o *operation) waitUntilLeadershipDrained(ctx context.Context, node string, plan *pb.PlacementPlan) error {
	o.interruptedHint = fmt.Sprintf("%[1]s keeps handing over; to stop that, run holdfast cluster undrain %[1]s", node)
	err := o.waitForSteps(ctx, "drain "+node, func(resp *pb.ClusterStatusResponse, _ *pb.PlacementPlan) (left int) {
		for _, s := range resp.Shards {
			if s.Info.Leader == "" || s.Info.Leader == findNode(resp, node).GetNodeId() {
				left++
			}
		}
		return left
	})
	if err != nil {
		return err
	}
	return o.printOutcome(ctx, plan, fmt.Sprintf("%[1]s leads nothing, and keeps its replicas; to let it lead again, run holdfast cluster undrain %[1]s", node))
}

func newLeaderZone(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "leader-zone [ZONE]", Short: "Prefer one zone for all leaders, for example the one with most clients",
		Long: `leader-zone makes nodes hand leadership to voters in a zone, within seconds. If the zone fails, other nodes lead until it
is back. Replicas stay spread over all zones. A shard that was moved with holdfast cluster transfer stays where it is.`,
		Example: "  holdfast cluster leader-zone eu-west\n  holdfast cluster leader-zone --any", Args: cobra.MaximumNArgs(1),
	}

	anyZone := cmd.Flags().Bool("any", false, "spread the leaders over all zones again")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *anyZone == (len(args) == 1 && args[0] != "") {
			return cli.UsageErrorf("give either a ZONE or --any; holdfast cluster status shows the current setting")
		}

		zone := ""
		text := "leaders spread over all zones"
		if !*anyZone {
			zone = args[0]
			text = "leaders move to zone " + args[0]
		}

		return runOperation(c, cmd, func(ctx context.Context, o *operation) error {
			plan, err := callWithTimeout(ctx, o.cluster.Configure, &pb.ConfigureRequest{LeaderZone: &zone})
			if err != nil {
				return err
			}
			return o.Print(plan, cli.TextTable(text))
		})
	}

	return cmd
}
