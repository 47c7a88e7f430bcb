package cluster

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newSkip(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "skip SHARD ENTRY", Short: "Resume a halted shard by skipping the command that it cannot apply",
		Long: `A shard halts if none of its replicas can apply a log entry. holdfast cluster health then names the shard and the entry.
skip discards the failed command, and any retries of it that are already in the log and also fail. They have no effect.
For five minutes, the shard then rejects that command for the same queue or key. skip does not repair the cause, so use
that time to pause the queue or stop the clients. Without --yes, skip only shows what it would skip.`,
		Example: "  holdfast cluster skip 2 1407\n  holdfast cluster skip 2 1407 --yes", Args: cobra.ExactArgs(2),
	}

	yes := cmd.Flags().Bool("yes", false, "skip the command")
	lostNodes := cmd.Flags().StringSlice("gone", nil, "a node that is permanently lost; if it has applied the command, that effect is lost")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		shard, err := strconv.ParseUint(args[0], 10, 32)
		if err != nil {
			return cli.UsageErrorf("SHARD %q is not a number; the catalog is 0", args[0])
		}

		entry, err := strconv.ParseUint(args[1], 10, 64)
		if err != nil {
			return cli.UsageErrorf("ENTRY %q is not a number", args[1])
		}

		req := &pb.SkipEntryRequest{Shard: uint32(shard), Entry: entry, DryRun: !*yes, Gone: *lostNodes}
		return runOperation(c, cmd, func(ctx context.Context, o *operation) error { return o.skip(ctx, req) })
	}

	return cmd
}

func (o *operation) skip(ctx context.Context, req *pb.SkipEntryRequest) error {
	resp, err := callWithTimeout(ctx, o.cluster.SkipEntry, req)
	if err != nil {
		return err
	}

	description := fmt.Sprintf("%s in entry %d of shard %d, which failed with: %s", resp.Command, req.Entry, req.Shard, resp.Reason)
	if req.DryRun {
		return fmt.Errorf("nothing was changed: repeat this with --yes to skip %s", description)
	}
	return o.Print(resp, cli.TextTable("skipped "+description, "stop the clients that send this command now, or it may halt the shard again: see holdfast cluster health"))
}
