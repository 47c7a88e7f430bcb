package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/bytesize"
	service "github.com/holdfastdb/holdfast/rpc/operations/backup"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// keyFlags holds the flags that locate the key ring for backups. There is deliberately no fallback to the data directory's key ring:
// old keys are removed from that ring after a rotation, but old backups still need them.
type keyFlags struct{ prefix, file, command string }

func (k *keyFlags) add(f *pflag.FlagSet, prefix string) {
	k.prefix = prefix
	f.StringVar(&k.file, prefix+"keys", "", "file with the key ring that encrypts backups; make one with holdfast encryption create")
	f.StringVar(&k.command, prefix+"keys-command", "", "shell command that prints the key ring of backups, for example from a KMS")
}

func (k *keyFlags) isSet() bool { return k.file != "" || k.command != "" }

// load reads the key ring from the file or from the command's output. It returns nil if neither flag is set.
func (k *keyFlags) load(ctx context.Context) (backup.Ring, error) {
	switch {
	case !k.isSet():
		return nil, nil
	case k.file == "":
		return keyring.Run(ctx, k.command)
	case k.command != "":
		return nil, cli.UsageErrorf("use only one of --%[1]skeys and --%[1]skeys-command", k.prefix)
	}

	ring, err := keyring.Read(k.file)
	if err != nil {
		return nil, cli.UsageErrorf("--%skeys: %w", k.prefix, err)
	}
	return ring, nil
}

// readFlags holds the flags that select and decrypt an existing backup.
type readFlags struct {
	id   string
	keys keyFlags
}

func (s *readFlags) add(cmd *cobra.Command) {
	cmd.Flags().StringVar(&s.id, "id", "", "id of the backup, from holdfast backup list; the default is the newest")
	s.keys.add(cmd.Flags(), "")
}

func (s *readFlags) open(ctx context.Context, dir string) (*backup.Backup, error) {
	ring, err := s.keys.load(ctx)
	if err != nil {
		return nil, err
	}

	b, err := backup.Open(ctx, dir, s.id, ring)
	if errors.Is(err, backup.ErrKey) {
		err = fmt.Errorf("--keys: %w", err)
	}
	return b, err
}

// writeFlags holds the flags that control how a backup is written.
type writeFlags struct {
	keyFlags
	plain bool
	rate  bytesize.Size
}

func (w *writeFlags) add(f *pflag.FlagSet, prefix string) {
	w.keyFlags.add(f, prefix)
	f.BoolVar(&w.plain, prefix+"plain", false, "allow unencrypted backups of a cluster that is encrypted at rest")
	w.rate = service.DefaultRate
	f.Var(&w.rate, prefix+"rate", "maximum rate at which a backup reads data, in bytes per second")
}

func (w *writeFlags) check() error {
	switch {
	case w.plain && w.isSet():
		return cli.UsageErrorf("use either --%splain or keys", w.prefix)
	case w.rate < service.MinRate:
		return cli.UsageErrorf("--%srate must be at least %dKiB", w.prefix, service.MinRate>>10)
	}
	return nil
}

func addRetentionFlags(f *pflag.FlagSet, prefix string, r *backup.Retention) {
	f.IntVar(&r.Last, prefix+"keep", r.Last, "keep this many of the newest backups")
	f.IntVar(&r.Daily, prefix+"keep-daily", r.Daily, "also keep the last backup of this many days (UTC)")
}

func checkRetention(prefix string, r backup.Retention) error {
	if min(r.Last, r.Daily) < 0 || max(r.Last, r.Daily) == 0 {
		return cli.UsageErrorf("say which backups to keep: --%[1]skeep or --%[1]skeep-daily must be at least 1, and neither may be negative", prefix)
	}
	return nil
}

// ScheduleFlags are the flags of holdfast start for scheduled backups.
type ScheduleFlags struct {
	flags    *pflag.FlagSet
	dir      string
	interval time.Duration
	keep     backup.Retention
	target   writeFlags
}

// Add registers the flags in f.
func (s *ScheduleFlags) Add(f *pflag.FlagSet) {
	s.flags = f
	s.keep = backup.Retention{Last: 24, Daily: 7}
	f.StringVar(&s.dir, "backup-dir", "", "directory to which this node writes backups of the whole cluster; see holdfast backup")
	f.DurationVar(&s.interval, "backup-every", time.Hour, "time between two backups to --backup-dir")
	addRetentionFlags(f, "backup-", &s.keep)
	s.target.add(f, "backup-")
}

// Schedule validates the flags and returns the backup schedule, which is zero without --backup-dir. encrypted says whether the
// node is encrypted at rest.
func (s *ScheduleFlags) Schedule(ctx context.Context, encrypted bool) (none service.Schedule, _ error) {
	target := &s.target
	switch {
	case s.dir == "" && (target.isSet() || (s.flags != nil && s.flags.Changed("backup-every"))):
		return none, cli.UsageErrorf("scheduled backups need --backup-dir")
	case s.dir == "":
		return none, nil
	case s.interval < time.Minute:
		return none, cli.UsageErrorf("--backup-every must be at least 1m")
	case encrypted && !target.isSet() && !target.plain:
		return none, cli.UsageErrorf("the node is encrypted at rest, but its backups would not be: add --backup-keys, or --backup-plain")
	}

	// Check a key file now, but do not run a key command: a KMS outage must not keep the node from starting.
	if target.file != "" {
		if _, err := target.load(ctx); err != nil {
			return none, err
		}
	}

	return service.Schedule{Dir: s.dir, Interval: s.interval, Keep: s.keep, Ring: target.load, Unencrypted: target.plain, Rate: int64(target.rate)},
		errors.Join(target.check(), checkRetention("backup-", s.keep))
}
