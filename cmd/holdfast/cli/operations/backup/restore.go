package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// restoreCommands returns restore, and the commands for the time after it.
func restoreCommands(c *cli.CLI) []*cobra.Command {
	verbs := c.Parent("backup", "", cli.Verb{
		Use: "status", Short: "Show the state of the cluster's last restore", Example: "  holdfast backup status",
		Method: "holdfast.restore.v1.Restore/GetRestore", Vertical: true,
		Columns: []string{"backup_id", "unfinished", "fenced_types", "deliveries_held"},
	})
	return append(verbs.Commands(), newRestore(c), newAbort(c), newResume(c))
}

func newRestore(c *cli.CLI) *cobra.Command {
	var from source
	var o load.Options
	cmd := &cobra.Command{
		Use:   "restore DIR",
		Short: "Load a backup into a running cluster that has no data",
		Long: `restore verifies the newest backup in the directory, and loads it into a cluster with any number of nodes and shards.
It needs the grant admin:*, and refuses to overwrite data. The chosen types are unavailable until it has finished. If it
is interrupted, run it again.

Queues, schedules, webhooks, logout notices, notifications and alerts stay paused until holdfast backup resume.`,
		Example: "  holdfast backup restore ./backups\n  holdfast backup restore ./backups --type links,flags",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return from.restore(cmd.Context(), c, args[0], o) },
	}
	from.add(cmd)
	cmd.Flags().StringSliceVar(&o.Types, "type", nil, "restore only "+serve.Enumerate(all.Types.Parts().Names(), "or")+" (default all)")
	cmd.Flags().BoolVar(&o.AcceptDamaged, "accept-damaged", false, "restore rows that do not agree with each other, although they can halt a shard")
	return cmd
}

func (s *source) restore(ctx context.Context, c *cli.CLI, dir string, o load.Options) error {
	if _, err := all.Types.Parts().IDs(o.Types); err != nil {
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
	bar, begin := c.Progress(b.ID, 0), time.Now()
	o.Progress = restoreProgress(c, bar)
	r, err := load.Run(ctx, cluster.Conn(), b, o)
	bar.Done()
	if errors.Is(err, load.ErrDisagree) {
		return fmt.Errorf("%w; nothing was restored: choose another backup with --id, or other types with --type", err)
	}
	if _, unfinished := errors.AsType[*load.UnfinishedError](err); unfinished {
		return &cli.ExitError{Code: cli.ExitCode(cli.WithExitCode(err)), Err: err}
	}
	if err != nil {
		return cli.WithExitCode(err)
	}
	return printRestored(c, r, time.Since(begin))
}

// restoreProgress updates the bar. Without a terminal, it prints a line from time to time.
func restoreProgress(c *cli.CLI, bar *cli.Progress) func(step string, done, total int64) {
	every, say := 100*time.Millisecond, bar.Say
	if !cli.IsTerminal(c.Stderr) {
		every, say = 2*time.Second, func(text string) { fmt.Fprintln(c.Stderr, text) }
	}
	var current string
	var begin, shown time.Time
	return func(step string, done, total int64) {
		if step != current {
			current, begin, shown = step, time.Now(), time.Now()
		}
		if time.Since(shown) >= every {
			shown = time.Now()
			say(fmt.Sprintf("%s %s of %s, %s", step, sizeText(done), sizeText(total), rateText(done, time.Since(begin))))
		}
	}
}

func printRestored(c *cli.CLI, r load.Result, took time.Duration) error {
	t := &cli.Table{Header: []string{"type", "rows", "size"}}
	var bytes int64
	paused := r.DeliveriesHeld
	for _, size := range r.Types {
		t.Add(size.Type, fmt.Sprint(size.Rows), sizeText(size.Bytes))
		bytes, paused = bytes+size.Bytes, paused || (size.Type == "queues" && size.Rows > 0)
	}
	err := c.PrintValue(struct {
		load.Result
		Seconds float64 `json:"seconds"`
	}{r, took.Seconds()}, t)
	fmt.Fprintf(c.Stderr, "Restored %s in %v, %s.\n", r.Backup, took.Round(time.Millisecond), rateText(bytes, took))
	if paused {
		fmt.Fprintln(c.Stderr, "Queues, schedules, webhooks, logout notices, notifications and alerts are paused. When the old cluster has stopped, run: holdfast backup resume")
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
		RunE: func(cmd *cobra.Command, _ []string) error {
			cluster, err := c.Dial(cmd.Context())
			if err != nil {
				return err
			}
			defer cluster.Close()
			status, err := load.Abort(cmd.Context(), cluster.Conn())
			if err != nil {
				return cli.WithExitCode(err)
			}
			t := &cli.Table{}
			t.Add("The restore was undone.")
			return c.Print(status, t)
		},
	}
}

func newResume(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use:   "resume",
		Short: "Start the queues, schedules, webhooks, logout notices, notifications and alerts of a restored cluster",
		Long: `resume starts what restore has paused. Queues and schedules that were already paused in the backup stay paused.
It also lets the cluster delete objects in its bucket. Stop the old cluster first, or both will do the same work.`,
		Example: "  holdfast backup resume",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cluster, err := c.Dial(cmd.Context())
			if err != nil {
				return err
			}
			defer cluster.Close()
			if err := load.ResumeDeliveries(cmd.Context(), cluster.Conn()); err != nil {
				return cli.WithExitCode(err)
			}
			queues, schedules, err := cluster.Queues().ResumeRestored(cmd.Context())
			if err != nil {
				return cli.WithExitCode(err)
			}
			t := &cli.Table{Header: []string{"queues", "schedules"}}
			t.Add(fmt.Sprint(queues), fmt.Sprint(schedules))
			return c.PrintValue(map[string]int{"queues": queues, "schedules": schedules}, t)
		},
	}
}
