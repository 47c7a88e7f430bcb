// Package cluster implements holdfast cluster and its subcommands, which inspect and manage nodes, shards and replicas.
package cluster

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// New returns the cluster command.
func New(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cluster",
		Short: "Inspect and manage the cluster: health, nodes, replicas",
		Example: `  holdfast cluster status
  holdfast cluster health --wait 60s
  holdfast cluster drain n4 --dry-run`,
	}

	cmd.AddCommand(
		newStatus(c), newHealth(c), newNodes(c), newShards(c), newEvents(c),
		newDrain(c), newUndrain(c), newRemove(c), newRebalance(c), newReplicas(c), newRepairAfter(c), newTransfer(c),
		newLeaderZone(c), newResetTime(c), newFinalize(c), newPurge(c),
		newSplit(c), newSkip(c), newAutoSplit(c), newMetric(c), newDiagnostics(c), newProfile(c),
	)
	return cmd
}

// completeTimeout bounds how long shell completion waits for the cluster.
const completeTimeout = 2 * time.Second

// completeNode returns a shell completion that suggests node names for the positional argument at the given index.
func completeNode(c *cli.CLI, position int) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, _ string) (names []string, _ cobra.ShellCompDirective) {
		if len(args) != position {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}

		ctx, cancel := context.WithTimeout(cmd.Context(), completeTimeout)
		defer cancel()

		err := c.WithClient(ctx, func(ctx context.Context, cl *client.Client) error {
			resp, err := pb.NewDataClient(cl.Conn()).ClusterMap(ctx, &pb.ClusterMapRequest{})
			for _, n := range resp.GetNodes() {
				names = append(names, n.Name)
			}
			return err
		})
		if err != nil {
			return nil, cobra.ShellCompDirectiveError
		}

		return names, cobra.ShellCompDirectiveNoFileComp
	}
}
