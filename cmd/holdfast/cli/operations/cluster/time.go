package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

func newResetTime(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "reset-time", Short: "Reset the time of all shards after the nodes' clocks have been corrected",
		Long: `Shard time never moves backwards on its own. If all clocks were ahead, it stands still after they are corrected: limits do not
refill, and sessions and delays do not expire. reset-time sets it back. What has expired stays expired, no schedule fires twice,
and retries still take effect once. Each shard pauses while it changes its rows.

Correct the clocks first. Without --yes, reset-time only shows what it would do.`,
		Example: "  holdfast cluster reset-time\n  holdfast cluster reset-time --yes", Args: cobra.NoArgs,
	}

	yes := cmd.Flags().Bool("yes", false, "set the time")
	cmd.RunE = operationRunE(c, func(ctx context.Context, o *operation, _ []string) error { return o.resetTime(ctx, *yes) })
	return cmd
}

func (o *operation) resetTime(ctx context.Context, yes bool) error {
	resp, err := callWithTimeout(ctx, o.cluster.ResetTime, &pb.ResetTimeRequest{DryRun: !yes})
	if err != nil {
		return err
	}

	now := resp.Now.AsTime().Format(time.RFC3339)
	if len(resp.Shards) == 0 {
		return o.Print(resp, cli.TextTable("the time of all shards agrees with the nodes' clocks, which say "+now))
	}

	t := &cli.Table{Header: []string{"shard", "ahead by"}}
	for _, s := range resp.Shards {
		t.Add(strconv.Itoa(int(s.Shard)), offsetText(s.Offset))
	}

	if !yes {
		return errors.Join(o.Print(resp, t), fmt.Errorf("nothing was changed: if it is %s now, as the nodes' clocks say, repeat this with --yes", now))
	}

	o.interruptedHint = "the shards continue in the background"
	if err := o.awaitRewinds(ctx); err != nil {
		return err
	}

	t.Add()
	t.Add("shard time was set to " + now)
	return o.Print(resp, t)
}

// awaitRewinds waits until all shards have finished resetting their shard time. This can be slow for large shards.
func (o *operation) awaitRewinds(ctx context.Context) error {
	bar := o.Progress("setting the time", 0)
	defer bar.Done()

	for {
		h, err := callWithTimeout(ctx, o.cluster.Health, &pb.ClusterHealthRequest{})
		if err != nil {
			return err
		}

		i := slices.IndexFunc(h.Findings, func(f *pb.HealthFinding) bool { return f.Kind == "time_rewinding" })
		if i < 0 {
			return nil
		}

		bar.SetMessage(h.Findings[i].Advice)
		if err := sleep.For(ctx, pollInterval); err != nil {
			return err
		}
	}
}

func offsetText(seconds float64) string {
	return time.Duration(seconds * float64(time.Second)).Round(time.Second).String()
}
