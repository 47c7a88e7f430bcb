// Package backup implements holdfast backup and its subcommands, which create, verify, prune and restore backups. It also
// defines the flags of holdfast start for scheduled backups.
package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/backup/save"
)

// New returns the command holdfast backup.
func New(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "backup",
		Short: "Manage backups of a cluster",
		Long: `A backup is a consistent copy of all data of a running cluster, in a directory on this machine. A directory holds many
backups of one cluster, and deduplicates the data that they share. To schedule backups, use
holdfast start --backup-dir.`,
		Example: "  holdfast backup create ./backups\n  holdfast backup verify ./backups",
	}

	cmd.AddCommand(newCreate(c), newVerify(c), newList(c), newPrune(c))
	cmd.AddCommand(newRestore(c), newStatus(c), newAbort(c), newResume(c), newTakeOver(c))
	return cmd
}

// summary is what the commands print about a backup.
type summary struct {
	ID        string    `json:"id"`
	Created   time.Time `json:"created"`
	ClusterID string    `json:"clusterId"`
	Version   string    `json:"version"`
	Shards    int       `json:"shards"`
	Rows      int64     `json:"rows"`
	Bytes     int64     `json:"bytes"`
	Encrypted bool      `json:"encrypted"`
	Key       uint32    `json:"key,omitempty"`
	Bucket    string    `json:"bucket,omitempty"`
}

// summarize returns the summary of a backup. The shard count excludes the catalog.
func summarize(m *backup.Manifest) summary {
	s := summary{ID: m.ID, Created: m.Created, ClusterID: m.ClusterID, Version: m.Version, Shards: len(m.Shards) - 1, Bucket: m.Bucket}
	s.Rows, s.Bytes = m.Size()
	if m.Encryption != nil {
		s.Encrypted = true
		s.Key = m.Encryption.Key
	}
	return s
}

func summaryTable(extraColumns ...string) *cli.Table {
	return &cli.Table{Header: append([]string{"id", "shards", "rows", "size", "encryption"}, extraColumns...)}
}

func (s summary) addTo(t *cli.Table, extraColumns ...string) {
	key := "none"
	if s.Encrypted {
		key = fmt.Sprint("key ", s.Key)
	}
	t.Add(append([]string{s.ID, fmt.Sprint(s.Shards), fmt.Sprint(s.Rows), cli.FormatSize(s.Bytes), key}, extraColumns...)...)
}

func rateText(bytes int64, d time.Duration) string {
	return cli.FormatBytes(float64(bytes)/max(d, time.Millisecond).Seconds()) + "/s"
}

func newCreate(c *cli.CLI) *cobra.Command {
	var flags writeFlags
	cmd := &cobra.Command{
		Use:   "create DIR",
		Short: "Add a backup of the running cluster to a directory",
		Long: `create copies all shards and the catalog as one consistent snapshot. The cluster keeps serving requests. It needs the
grant admin:*. If create is interrupted, earlier backups stay intact.`,
		Example: "  holdfast backup create ./backups\n  holdfast backup create ./encrypted --keys backup-keys.json --rate 8MiB",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return flags.create(cmd.Context(), c, args[0]) },
	}

	flags.add(cmd.Flags(), "")
	return cmd
}

// create runs holdfast backup create.
func (w *writeFlags) create(ctx context.Context, c *cli.CLI, dir string) error {
	if dir == "" {
		return cli.UsageErrorf("DIR is empty: choose a directory for the backups")
	}

	ring, err := w.load(ctx)
	if err := cmp.Or(w.check(), err); err != nil {
		return err
	}

	cluster, err := c.Dial(ctx)
	if err != nil {
		return err
	}
	defer cluster.Close()

	bar := c.Progress("backing up", 0)
	begin := time.Now()
	result, err := save.ToDir(ctx, dir, save.FromNode(cluster.Conn()), save.Options{
		Ring: ring, AllowUnencrypted: w.plain, Rate: int64(w.rate),
		Progress: func(shard, shards int, bytes int64) {
			bar.SetMessage(fmt.Sprintf("shard %d of %d, %s, %s", shard, shards, cli.FormatSize(bytes), rateText(bytes, time.Since(begin))))
		},
	})
	bar.Done()
	if err != nil {
		return cli.WithExitCode(err)
	}

	s := summarize(result.Manifest)
	took := time.Since(begin)
	table := summaryTable("written", "took", "rate")
	s.addTo(table, cli.FormatSize(result.BytesWritten), took.Round(time.Millisecond).String(), rateText(s.Bytes, took))

	return c.PrintValue(struct {
		summary
		WrittenBytes int64   `json:"writtenBytes"`
		Seconds      float64 `json:"seconds"`
	}{s, result.BytesWritten, took.Seconds()}, table)
}

func newList(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use:     "list DIR",
		Short:   "List the backups in a directory, oldest first",
		Example: "  holdfast backup list ./backups -o json",
		Args:    cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			list, err := backup.List(args[0])
			if len(list) == 0 {
				return err
			}

			all := make([]summary, len(list))
			t := summaryTable("version")
			for i, m := range list {
				all[i] = summarize(m)
				all[i].addTo(t, m.Version)
			}
			return errors.Join(c.PrintValue(map[string]any{"backups": all}, t), err)
		},
	}
}

func newPrune(c *cli.CLI) *cobra.Command {
	var keep backup.Retention
	var dryRun bool
	cmd := &cobra.Command{
		Use:     "prune DIR",
		Short:   "Delete old backups",
		Long:    "prune deletes the backups that no rule keeps, and the leftovers of interrupted ones. It needs no cluster and no keys.",
		Example: "  holdfast backup prune ./backups --keep 24 --keep-daily 7 --dry-run",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := checkRetention("", keep); err != nil {
				return err
			}

			pruned, err := backup.Prune(cmd.Context(), args[0], keep, dryRun)
			if err != nil {
				return err
			}

			t := &cli.Table{}
			removed := "removed"
			freed := "freed"
			if dryRun {
				removed = "would remove"
				freed = "would free"
			}

			for _, id := range pruned.Kept {
				t.Add("kept", id)
			}

			for _, id := range pruned.Removed {
				t.Add(removed, id)
			}

			t.Add(freed, cli.FormatSize(pruned.FreedBytes))
			return c.PrintValue(pruned, t)
		},
	}

	addRetentionFlags(cmd.Flags(), "", &keep)
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only show what would be deleted")
	return cmd
}
