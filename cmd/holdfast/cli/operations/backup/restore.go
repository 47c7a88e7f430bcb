package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
)

func newRestore(c *cli.CLI) *cobra.Command {
	var flags readFlags
	var opts load.Options
	cmd := &cobra.Command{
		Use:   "restore DIR",
		Short: "Load a backup into a running cluster that has no data",
		Long: `restore verifies the newest backup in the directory, and loads it into a cluster with any number of nodes and shards.
It needs the grant admin:*, and never overwrites data. The chosen types are unavailable until it has finished. If it
is interrupted, run it again.

Restored queues, schedules, webhooks, back-channel logouts, notifications and alerts stay paused until holdfast backup resume.
The cluster reads the original's objects in the bucket, but deletes none of them until holdfast backup take-over.`,
		Example: "  holdfast backup restore ./backups\n  holdfast backup restore ./backups --type links,flags",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return flags.restore(cmd.Context(), c, args[0], opts) },
	}

	flags.add(cmd)
	cmd.Flags().StringSliceVar(&opts.Types, "type", nil, "restore only "+serve.JoinWords(all.Types.BackupParts().Names(), "or")+" (default all)")
	cmd.Flags().StringVar(&opts.Bucket, "bucket", "", "another bucket that may have the objects, such as that of a backup below feature level 14")
	cmd.Flags().BoolVar(&opts.AcceptDamaged, "accept-damaged", false, "restore inconsistent rows, even though they can halt a shard")
	cmd.Flags().BoolVar(&opts.AcceptMissing, "accept-missing", false, "restore without checking that the objects in the bucket, and the keys of objects and secrets, are available")
	return cmd
}

func (s *readFlags) restore(ctx context.Context, c *cli.CLI, dir string, opts load.Options) error {
	if _, err := all.Types.BackupParts().IDs(opts.Types); err != nil {
		return cli.UsageErrorf("--type: %v", err)
	}

	b, err := s.open(ctx, dir)
	if err != nil {
		return err
	}
	defer b.Close()

	cluster, err := c.Dial(ctx)
	if err != nil {
		return err
	}
	defer cluster.Close()

	bar := c.Progress(b.ID, 0)
	begin := time.Now()
	opts.Progress = restoreProgress(c, bar)
	result, err := load.Run(ctx, cluster.Conn(), b, opts)
	bar.Done()

	if errors.Is(err, load.ErrMissing) {
		return fmt.Errorf("%w; nothing was restored: check the nodes' AWS_ variables, name the objects' bucket with --bucket, choose a newer backup, or pass --accept-missing", err)
	}
	if errors.Is(err, load.ErrInconsistent) || errors.Is(err, backup.ErrCorrupt) {
		return fmt.Errorf("%w; nothing was restored: choose another backup with --id, or other types with --type", err)
	}
	// Use the exit code of the cause, but keep the whole message, which says how to finish the restore.
	if _, unfinished := errors.AsType[*load.InterruptedError](err); unfinished {
		return &cli.ExitError{Code: cli.ExitCode(cli.WithExitCode(err)), Err: err}
	}
	if err != nil {
		return cli.WithExitCode(err)
	}

	return printRestored(c, result, time.Since(begin))
}

// restoreProgress returns a callback that shows the progress of a restore on bar. If standard error is not a terminal, the
// callback prints a line every two seconds instead.
func restoreProgress(c *cli.CLI, bar *cli.Progress) func(step string, done, total int64) {
	interval := 100 * time.Millisecond
	report := bar.SetMessage
	if !cli.IsTerminal(c.Stderr) {
		interval = 2 * time.Second
		report = func(text string) { fmt.Fprintln(c.Stderr, text) }
	}

	var currentStep string
	var begin, lastReport time.Time
	return func(step string, done, total int64) {
		if step != currentStep {
			currentStep, begin, lastReport = step, time.Now(), time.Now()
		}
		if time.Since(lastReport) < interval {
			return
		}

		lastReport = time.Now()
		if step == load.StepObjects {
			report(fmt.Sprintf("%s %d of %d", step, done, total))
			return
		}
		report(fmt.Sprintf("%s %s of %s, %s", step, cli.FormatSize(done), cli.FormatSize(total), rateText(done, time.Since(begin))))
	}
}

func printRestored(c *cli.CLI, result load.Result, took time.Duration) error {
	t := &cli.Table{Header: []string{"type", "rows", "size"}}
	var bytes int64
	paused := result.DeliveriesHeld
	for _, size := range result.Types {
		t.Add(size.Type, fmt.Sprint(size.Rows), cli.FormatSize(size.Bytes))
		bytes += size.Bytes
		paused = paused || (size.Type == "queues" && size.Rows > 0)
	}

	err := c.PrintValue(struct {
		load.Result
		Seconds float64 `json:"seconds"`
	}{result, took.Seconds()}, t)

	fmt.Fprintf(c.Stderr, "Restored %s in %v, %s.\n", result.Backup, took.Round(time.Millisecond), rateText(bytes, took))
	if paused {
		fmt.Fprintln(c.Stderr, "Restored work is paused, and holdfast backup status lists it. When the old cluster has stopped, run: holdfast backup resume")
	}

	switch {
	case result.OlderCluster:
		c.Warnf("the cluster has an older feature level, so it signs tickets with the keys of the old cluster: after its upgrade, run holdfast key rotate-signing")
	case result.Objects > 0:
		fmt.Fprintf(c.Stderr, "%d objects in the bucket still belong to the old cluster. If this one replaces it, run: holdfast backup take-over\n", result.Objects)
	}
	return err
}

func newAbort(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use:     "abort",
		Short:   "Undo an unfinished restore",
		Long:    "abort deletes what an unfinished restore has loaded, except API keys and audit records. Its types are then empty and available.",
		Example: "  holdfast backup abort",
		Args:    cobra.NoArgs,
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, _ []string) error {
			status, err := load.Abort(ctx, cl.Conn())
			if err != nil {
				return err
			}

			return c.Print(status, cli.TextTable("The restore was undone."))
		}),
	}
}

func newTakeOver(c *cli.CLI) *cobra.Command {
	var yes, allFolders bool
	cmd := &cobra.Command{
		Use:   "take-over",
		Short: "Make a restored cluster the owner of the objects that it has inherited",
		Long: `A restored cluster reads the objects of the original, but deletes none of them. After take-over it deletes those that
it no longer needs, and the original deletes none. Use it when the restored cluster has replaced the original permanently.
It takes only what the cluster of the backup wrote or still owns. Without --yes, take-over only shows what it would do.`,
		Example: "  holdfast backup take-over\n  holdfast backup take-over --yes",
		Args:    cobra.NoArgs,
	}
	cmd.Flags().BoolVar(&yes, "yes", false, "take the objects over")
	cmd.Flags().BoolVar(&allFolders, "all", false, "if the backup is from a copy, also take the objects of that copy's original")

	cmd.RunE = c.ConnectedWithTimeout(func(ctx context.Context, cluster *client.Client, _ []string) error {
		resp, err := pb.NewRestoreClient(cluster.Conn()).TakeOverObjects(ctx, &pb.TakeOverObjectsRequest{DryRun: !yes, All: allFolders})
		if err != nil {
			return err
		}

		for _, folder := range resp.Skipped {
			c.Warnf("%s stays with its owner, which is not the cluster of the backup: if that owner is gone for good too, pass --all", folder)
		}
		if len(resp.Folders) == 0 {
			return c.Print(resp, cli.TextTable("There is nothing to take over."))
		}

		t := &cli.Table{Header: []string{"folder"}}
		for _, folder := range resp.Folders {
			t.Add(folder)
		}
		if !yes {
			return errors.Join(c.Print(resp, t), errors.New("nothing was changed: if no other cluster needs these objects any more, repeat this with --yes"))
		}
		return c.Print(resp, t)
	})
	return cmd
}
