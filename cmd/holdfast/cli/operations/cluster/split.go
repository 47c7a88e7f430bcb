package cluster

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/bytesize"
)

func newSplit(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "split SHARD", Short: "Split a shard in two without downtime, and wait for the split to finish",
		Long: `split moves the upper half of a shard's slots to a new shard with the same replicas. The cluster then spreads both
over its nodes. Shards never merge, and more shards only add throughput if there are idle cores or nodes for them.`,
		Example: "  holdfast cluster split 2 --dry-run\n  holdfast cluster split 2", Args: cobra.ExactArgs(1),
	}

	dryRun := cmd.Flags().Bool("dry-run", false, "only check that the shard can split, and show its halves")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		shard, err := strconv.ParseUint(args[0], 10, 32)
		if err != nil {
			return cli.UsageErrorf("SHARD %q is not a number", args[0])
		}
		return runOperation(c, cmd, func(ctx context.Context, o *operation) error { return o.split(ctx, uint32(shard), *dryRun) })
	}
	return cmd
}

// split splits a shard and waits for the split to finish. It starts with a dry run to learn the last hash slot of the shard's range,
// and sends that slot with the real request as a precondition. A split changes the last slot, so a retry cannot split the shard again.
func (o *operation) split(ctx context.Context, shard uint32, dryRun bool) error {
	resp, err := callWithTimeout(ctx, o.cluster.SplitShard, &pb.SplitShardRequest{Shard: shard, DryRun: true})
	if err != nil {
		return err
	}

	lower := fmt.Sprintf("slots %d-%d", resp.FirstSlot, resp.SplitSlot-1)
	upper := fmt.Sprintf("slots %d-%d", resp.SplitSlot, resp.LastSlot)
	if dryRun {
		return o.Print(resp, cli.TextTable(fmt.Sprintf("shard %d would keep %s, and a new shard would get %s", shard, lower, upper)))
	}

	o.interruptedHint = "a split that has begun continues; see holdfast cluster shards"
	if resp, err = callWithTimeout(ctx, o.cluster.SplitShard, &pb.SplitShardRequest{Shard: shard, LastSlot: &resp.LastSlot}); err != nil {
		return err
	}

	err = o.waitForSteps(ctx, "split", func(s *pb.ClusterStatusResponse, _ *pb.PlacementPlan) int {
		if slices.ContainsFunc(s.Shards, func(x *pb.ShardStatus) bool { return x.Info.Shard == resp.NewShard && !x.Splitting }) {
			return 0
		}
		return 1
	})
	if err != nil {
		return err
	}

	resp.Finished = true
	return o.Print(resp, cli.TextTable(fmt.Sprintf("shard %d keeps %s, and the new shard %d has %s", shard, lower, resp.NewShard, upper)))
}

// splitText returns the cell for the split column of holdfast cluster shards.
func splitText(s *pb.ShardStatus) string {
	switch {
	case s.Splitting:
		return "under way"
	case s.Parent != 0:
		return fmt.Sprintf("from %d", s.Parent)
	}
	return ""
}

func newAutoSplit(c *cli.CLI) *cobra.Command {
	var size bytesize.Size
	var busy time.Duration

	cmd := &cobra.Command{
		Use: "auto-split [off]", Short: "Show or set when shards split automatically",
		Long: `A shard splits when it is large, or when it has been busy for a long time and the cluster has cores for another shard.
It is not split if nearly all of its data or load would end up in one half. New clusters use --size 4GiB --busy 10m.`,
		Example:   "  holdfast cluster auto-split\n  holdfast cluster auto-split --size 16GiB --busy 0\n  holdfast cluster auto-split off",
		ValidArgs: []string{"off"}, Args: cobra.MaximumNArgs(1),
	}

	cmd.Flags().Var(&size, "size", "split shards of this size: at least 64MiB, or 0 for never")
	cmd.Flags().DurationVar(&busy, "busy", 0, "split shards that are busy for this long: at least 1m, or 0 for never")

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &pb.ConfigureRequest{}
		off := len(args) > 0
		if off && args[0] != "off" {
			return cli.UsageErrorf("unknown argument %q: use off, or turn splits on with --size 4GiB --busy 10m", args[0])
		}
		if off && (size != 0 || busy != 0) {
			return cli.UsageErrorf("off cannot be combined with --size or --busy")
		}

		if off || cmd.Flags().Changed("size") {
			req.SplitBytes = new(float64(size))
		}
		if off || cmd.Flags().Changed("busy") {
			req.SplitAfter = new(busy.Seconds())
		}
		return runOperation(c, cmd, func(ctx context.Context, o *operation) error { return o.autoSplit(ctx, req) })
	}

	return cmd
}

func (o *operation) autoSplit(ctx context.Context, req *pb.ConfigureRequest) error {
	if req.SplitBytes != nil || req.SplitAfter != nil {
		if _, err := callWithTimeout(ctx, o.cluster.Configure, req); err != nil {
			return err
		}
	}

	status, err := callWithTimeout(ctx, o.cluster.Status, &pb.ClusterStatusRequest{})
	if err != nil {
		return err
	}

	s := status.Settings
	if req.SplitBytes != nil { // prefer the new values: the status may come from a node with a stale catalog
		s.SplitBytes = *req.SplitBytes
	}
	if req.SplitAfter != nil {
		s.SplitAfter = *req.SplitAfter
	}

	bySize := "off"
	byLoad := "off"
	if size := bytesize.Size(s.SplitBytes); size > 0 {
		bySize = "at " + size.String()
	}
	if s.SplitAfter > 0 {
		byLoad = "when busy for " + cli.FormatDuration(time.Duration(s.SplitAfter)*time.Second)
	}
	return o.Print(s, cli.TextTable("splits by size: "+bySize, "splits by load: "+byLoad))
}
