package backup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/gofrs/flock"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
	format "github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/backup/save"
)

// Schedule makes a node write backups of the whole cluster. Its only state is the directory, so the schedule survives restarts,
// and nodes that share the directory provide failover for each other.
type Schedule struct {
	// Dir is empty if the node makes no backups.
	Dir      string
	Interval time.Duration
	Keep     format.Retention
	// Ring loads the key ring before each backup. It returns nil for unencrypted backups.
	Ring func(context.Context) (format.Ring, error)
	// Unencrypted requests unencrypted backups, and Rate limits the bytes read per second; see save.Options.
	Unencrypted bool
	Rate        int64
}

const (
	// firstCheckDelay gives a node that has just started time to find the leaders.
	firstCheckDelay = 10 * time.Second
	// maxCheckInterval is the maximum interval between checks of the directory, and between failed attempts.
	maxCheckInterval = 5 * time.Minute
)

// job runs the scheduled backups of one node.
type job struct {
	Schedule
	log                        *slog.Logger
	topology                   func() *catalog.Topology
	source                     save.Source
	success, failure, duration prometheus.Gauge
	failing                    atomic.Bool // the last attempt has failed
	// neededKeep is the --bucket-keep that the oldest backup needs, or 0 if the node's setting is already long enough.
	neededKeep time.Duration
}

func newJob(s Schedule, log *slog.Logger, topology func() *catalog.Topology, source save.Source) *job {
	gauge := func(name, help string) prometheus.Gauge {
		return prometheus.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}

	return &job{
		Schedule: s, log: log, topology: topology, source: source,
		success:  gauge("holdfast_backup_last_success_timestamp_seconds", "Time of the newest backup of this cluster in the backup directory, or 0."),
		failure:  gauge("holdfast_backup_last_failure_timestamp_seconds", "When this process last failed to make or prune backups, or 0."),
		duration: gauge("holdfast_backup_last_duration_seconds", "How long the last scheduled backup of this process took."),
	}
}

// maxAge returns the maximum age that a backup reaches before it is pruned, assuming that no scheduled backup is missed.
func (s *Schedule) maxAge() time.Duration {
	const day = 24 * time.Hour
	return max(time.Duration(s.Keep.Last)*s.Interval, time.Duration(s.Keep.Daily)*max(day, s.Interval))
}

// checkRetention warns if backups are kept for longer than the deleted bucket objects that they refer to. Call it before run.
func (j *job) checkRetention(bucket *blobs.Flags) {
	if bucket.Bucket == "" || j.maxAge() <= bucket.Keep {
		return
	}
	j.neededKeep = j.maxAge()
	j.log.Warn("backups are kept for longer than deleted objects, so the older ones cannot be restored completely: raise --bucket-keep",
		"bucket_keep", bucket.Keep, "oldest_backup", j.neededKeep)
}

func (j *job) healthIssues() (list []serve.HealthIssue) {
	if j.failing.Load() {
		list = append(list, serve.HealthIssue{Kind: "backup_failing", Advice: "scheduled backups fail on " + serve.NodePlaceholder +
			": the log has the reason, such as a lack of space or permissions in --backup-dir"})
	}

	if j.neededKeep > 0 {
		list = append(list, serve.HealthIssue{Kind: "backup_outlives_objects", Advice: fmt.Sprintf("the older backups of %s lack objects that were deleted since: "+
			"start all nodes with --bucket-keep %.0fh, or keep fewer backups", serve.NodePlaceholder, math.Ceil(j.neededKeep.Hours()))})
	}
	return list
}

func (j *job) run(ctx context.Context) {
	j.untilDue() // initializes the last-success metric
	for wait := firstCheckDelay; sleep.For(ctx, min(wait, maxCheckInterval)) == nil; {
		err := j.backUpIfDue(ctx)
		if j.failing.Store(err != nil && ctx.Err() == nil); j.failing.Load() {
			j.failure.SetToCurrentTime()
			j.log.Error("scheduled backup failed", "dir", j.Dir, "error", err)
		}

		if wait = j.untilDue(); wait <= 0 {
			wait = j.Interval
		}
	}
}

// isOwnBackup reports whether the manifest describes a backup of this cluster.
func (j *job) isOwnBackup(m *format.Manifest) bool {
	t := j.topology()
	return t != nil && m != nil && m.ClusterID == t.Cluster.ID
}

// untilDue returns the time until the next backup, and updates the last-success metric.
func (j *job) untilDue() time.Duration {
	m := format.Newest(j.Dir)
	if !j.isOwnBackup(m) || time.Until(m.Created) > format.MaxSkew {
		j.success.Set(0)
		return 0
	}

	j.success.Set(float64(m.Created.Unix()))
	return time.Until(m.Created.Add(j.Interval))
}

func (j *job) backUpIfDue(ctx context.Context) error {
	if err := os.MkdirAll(j.Dir, 0o700); err != nil {
		return err
	}

	lock := flock.New(filepath.Join(j.Dir, "schedule.lock"), flock.SetFlag(os.O_RDWR|os.O_CREATE))
	defer lock.Close()

	// The lock keeps nodes that share the directory from backing up at the same time. The due time is checked while holding it,
	// because another node may just have finished a backup.
	if locked, err := lock.TryLock(); !locked || j.untilDue() > 0 {
		return err
	}

	ring, err := j.Ring(ctx)
	if err != nil {
		return err
	}

	begin := time.Now()
	result, err := save.ToDir(ctx, j.Dir, j.source, save.Options{Ring: ring, AllowUnencrypted: j.Unencrypted, Rate: j.Rate})
	if err == nil {
		j.duration.Set(time.Since(begin).Seconds())
		j.log.Info("scheduled backup complete", "id", result.ID, "written", result.BytesWritten, "took", time.Since(begin))
	}

	// Prune after a failed backup too, because its leftover chunks would otherwise fill the disk.
	if m := format.Newest(j.Dir); !errors.Is(err, format.ErrMixed) && (m == nil || j.isOwnBackup(m)) {
		_, pruneErr := format.Prune(ctx, j.Dir, j.Keep, false)
		if err == nil && pruneErr != nil && !errors.Is(pruneErr, format.ErrBusy) {
			err = fmt.Errorf("prune: %w", pruneErr)
		}
	}
	return err
}
