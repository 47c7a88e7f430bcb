package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// verifier holds the flags of holdfast backup verify.
type verifier struct {
	readFlags
	sessionKeys string
	options     load.VerifyOptions
}

func newVerify(c *cli.CLI) *cobra.Command {
	var v verifier
	cmd := &cobra.Command{
		Use:   "verify DIR",
		Short: "Check that backups can be restored",
		Long: `verify applies the checks of restore to every backup in the directory, or to the one given with --id. It reads every row,
loads it in a dry run, and looks for each object in the bucket, with the credentials in the AWS_ variables.
It needs no cluster and writes nothing. The exit code is 1 if a backup fails.`,
		Example: "  holdfast backup verify ./backups\n  holdfast backup verify ./encrypted --keys backup-keys.json --session-keys session-keys.json",
		Args:    cobra.ExactArgs(1),
		RunE:    func(cmd *cobra.Command, args []string) error { return v.verifyAll(cmd.Context(), c, args[0]) },
	}

	v.add(cmd)
	f := cmd.Flags()
	f.Lookup("id").Usage = "id of the only backup to check, from holdfast backup list"
	f.StringVar(&v.sessionKeys, "session-keys", "", "file with the cluster's session keys, to check that they fit the backup")
	f.StringVar(&v.options.Bucket, "bucket", "", "look for objects in this bucket, such as a replica, before the one that the backup names")
	f.BoolVar(&v.options.SkipObjects, "skip-objects", false, "do not read the bucket")
	return cmd
}

// verifyResult is the result of verifying a backup.
type verifyResult struct {
	ID string `json:"id"`
	// Intact is true if all checks ran and passed.
	Intact    bool           `json:"intact"`
	Rows      int64          `json:"rows"`
	Bytes     int64          `json:"bytes"`
	Unchecked load.Unchecked `json:"unchecked,omitzero"`
	Error     string         `json:"error,omitempty"`
}

func (v *verifyResult) state() string {
	switch {
	case v.Error != "":
		return "failed"
	case v.Intact:
		return "intact"
	}
	return "partly checked"
}

func (v *verifier) verifyAll(ctx context.Context, c *cli.CLI, dir string) (failed error) {
	if err := v.loadFlags(); err != nil {
		return err
	}
	ids, err := backup.IDs(dir)
	if err != nil {
		return err
	}
	if v.id != "" {
		ids = []string{v.id}
	}

	var results []verifyResult
	t := &cli.Table{Header: []string{"id", "state", "rows", "size", "rate"}}
	for _, id := range ids {
		begin := time.Now()
		result, err := v.verify(ctx, c, dir, id)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, backup.ErrNotFound) && id != ids[len(ids)-1]: // pruned in the meantime
			continue
		case err != nil:
			result.Error = err.Error()
			failed = errors.Join(failed, fmt.Errorf("%s: %w", id, err))
		}

		results = append(results, result)
		t.Add(id, result.state(), fmt.Sprint(result.Rows), cli.FormatSize(result.Bytes), rateText(result.Bytes, time.Since(begin)))
	}

	v.warnUnchecked(c, results)
	return errors.Join(c.PrintValue(map[string]any{"backups": results}, t), failed)
}

func (v *verifier) loadFlags() error {
	if err := (&blobs.Flags{Bucket: v.options.Bucket}).Check(); err != nil {
		return cli.UsageErrorf("%w", err)
	}
	if v.options.Bucket != "" && v.options.SkipObjects {
		return cli.UsageErrorf("use either --bucket or --skip-objects")
	}
	if v.sessionKeys == "" {
		return nil
	}

	ring, err := keyring.Read(v.sessionKeys)
	if err != nil {
		return cli.UsageErrorf("--session-keys: %w", err)
	}
	v.options.SessionKeys, err = ring.AEAD()
	return err
}

func (v *verifier) verify(ctx context.Context, c *cli.CLI, dir, id string) (verifyResult, error) {
	result := verifyResult{ID: id}
	b, err := (&readFlags{id, v.keys}).open(ctx, dir)
	if err != nil {
		return result, err
	}
	defer b.Close()

	// Read all rows before calling load.Verify. b.Verify reports every damaged shard and data type, whereas load.Verify stops at the
	// first error.
	_, total := b.Size()
	bar := c.Progress(b.ID, total)
	err = b.Verify(ctx, func(bytes int) {
		result.Rows++
		result.Bytes += int64(bytes)
		bar.Add(int64(bytes))
	})
	bar.Done()
	if err != nil {
		return result, err
	}

	bar = c.Progress(b.ID, 0)
	defer bar.Done()
	options := v.options
	options.Progress = restoreProgress(c, bar)
	result.Unchecked, err = load.Verify(ctx, b, options)
	result.Intact = err == nil && result.Unchecked.Objects == 0 && len(result.Unchecked.SessionKeys) == 0
	return result, err
}

// warnUnchecked explains how to run the checks that were skipped. It prints each warning once, rather than once per backup.
func (v *verifier) warnUnchecked(c *cli.CLI, results []verifyResult) {
	var hasObjects bool
	var keys []uint32
	for _, result := range results {
		hasObjects = hasObjects || result.Unchecked.Objects > 0
		if len(result.Unchecked.SessionKeys) > 0 {
			keys = result.Unchecked.SessionKeys
		}
	}

	if hasObjects && !v.options.SkipObjects {
		c.Warnf("objects were not checked, because a backup of an older version does not name its bucket: pass --bucket")
	}
	if len(keys) > 0 {
		c.Warnf("a restore needs the session keys %v, which were not checked: pass --session-keys", keys)
	}
}
