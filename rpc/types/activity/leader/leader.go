// Package leader runs the leader job for activity events. It flushes open pages (events that are not yet in a file) to Parquet
// files, and rewrites files to apply erasures and retention and to merge small files. Every change is conditional on the partition
// version that the leader read, so a deposed leader can do no harm.
package leader

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

const (
	// leadershipCheckInterval is how often the node checks which shards it leads.
	leadershipCheckInterval = time.Second
	// flushAfter is the longest that a page of events waits to be flushed to a file.
	flushAfter = time.Hour
	// mergeInterval is the interval between merges of small files. It is also the longest that an erasure waits for a rewrite.
	mergeInterval = 24 * time.Hour
	// After an erasure, the rewrite is delayed by pauseFactor times the duration of the previous rewrite, but at least by minPause.
	minPause, pauseFactor = 2 * time.Second, 50
	// After failures, retries back off exponentially from minBackoff to maxBackoff.
	minBackoff, maxBackoff = 500 * time.Millisecond, 30 * time.Second
)

// Leader runs the job for all shards that its node leads. It starts no goroutines until a project exists.
type Leader struct {
	log      *slog.Logger
	projects *project.Set
	store    *store.Store
	pacer    *sleep.Pacer
	// fileSem is a semaphore that is held while the node has a file's events in memory.
	fileSem chan struct{}

	written *prometheus.CounterVec
	failed  prometheus.Counter
}

// Start runs the job until the node closes.
func Start(env serve.Env, projects *project.Set, s *store.Store) {
	l := &Leader{log: env.Log, projects: projects, store: s, pacer: serve.PacerOf(env.Node), fileSem: make(chan struct{}, 1)}
	l.written = env.NewCounterVec("holdfast_activity_written_bytes_total",
		"Bytes of the Parquet files that this node has made, by flushing or rewriting.", "cause")
	l.failed = env.NewCounter("holdfast_activity_file_failures_total",
		"Attempts to flush or rewrite a partition that have failed.")

	env.OnClose(leaderjob.Start(context.Background(), env.Node, project.Settings.Name, leadershipCheckInterval,
		l.lead, s.Blobs.EmptyTrash, s.Blobs.PurgeWhenLowOnSpace))
}

// term is the state of the job for one shard while this node leads it.
type term struct {
	*Leader
	replica   serve.Replica
	schedules sync.Map // partition id → *partitionSchedule
}

// partitionSchedule throttles the rewrites that erasures trigger in one partition, so that they use little of the node's time.
type partitionSchedule struct {
	// due is when the next rewrite may start, or zero if no erasure is pending.
	due          time.Time
	lastDuration time.Duration
}

// lead is the leaderjob.Job for one shard. Its keys are partition ids.
func (l *Leader) lead(ctx context.Context, _ uint32, r serve.Replica) {
	t := &term{Leader: l, replica: r}
	leaderjob.Loop{
		TypeID: pb.TypeID, EventPrefix: machine.EventPrefix, Scan: t.scan, Visit: t.visit,
		MinBackoff: minBackoff, MaxBackoff: maxBackoff, OnFailure: l.reportFailure,
	}.Run(ctx, r)
}

func (l *Leader) reportFailure(err error, failures int) {
	l.failed.Inc()
	if failures == 2 { // a single failure is normal when leaders change
		l.log.Warn("cannot flush or rewrite activity events; will retry", "error", err)
	}
}

// scan lists all partitions of the shard.
func (t *term) scan(ctx context.Context, add func(id string)) error {
	for after := new(state.Ids); ; {
		page, err := calls.QueryReplica[state.Ids](ctx, t.replica, store.Call(machine.OpPartitions, after))
		if err != nil {
			return err
		}

		for _, id := range page.Ids {
			add(string(id))
		}

		if len(page.Ids) < machine.PartitionsPerPage {
			return nil
		}
		after.Ids = page.Ids[len(page.Ids)-1:]
	}
}

// visit flushes or rewrites a partition if that is due, and returns the delay until the next visit.
func (t *term) visit(ctx context.Context, key string) (time.Duration, error) {
	reqCtx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	id := []byte(key)
	status, err := calls.QueryReplica[state.Listed](reqCtx, t.replica, store.Call(machine.OpPartition, &state.Ref{Partition: id}))
	if code := serve.CodeOf(err); code == fsm.NotFound || code == fsm.Moved {
		t.schedules.Delete(key)
		return leaderjob.NoRequeue, nil
	}
	if err != nil {
		return 0, err
	}

	stored, _ := t.schedules.LoadOrStore(key, &partitionSchedule{})
	p := stored.(*partitionSchedule)

	row := status.Partition
	untilFlush := t.untilFlush(row)
	untilMerge := t.until(row.MergedAt, mergeInterval)
	untilRewrite := untilMerge

	if row.Applied < row.Marked {
		if p.due.IsZero() {
			p.due = time.Now().Add(max(minPause, pauseFactor*p.lastDuration))
		}
		untilRewrite = min(untilRewrite, time.Until(p.due))
	}

	if row.FlushesDone < row.FlushesWanted {
		untilRewrite = 0
	}
	if wait := min(untilFlush, untilRewrite); wait > 0 {
		return wait, nil
	}

	owner, err := t.projects.ByPartition(ctx, id)
	if owner == nil {
		return flushAfter, err // if err is nil, the project is being deleted
	}

	// A node can lead a shard while it is cut off from the catalog's leader. Its settings may then be stale, so it flushes
	// and applies erasures, but postpones retention and merges.
	j := &job{term: t, project: owner, partition: id, staleSettings: err != nil}
	if untilRewrite > 0 {
		return 0, j.flushOnce(ctx)
	}

	began := time.Now()
	if err := j.rewrite(ctx, untilMerge <= 0 && !j.staleSettings); err != nil {
		return 0, err
	}

	p.due, p.lastDuration = time.Time{}, time.Since(began)
	if j.staleSettings && untilMerge <= 0 {
		return maxBackoff, nil
	}
	return 0, nil
}

// until returns how much remains of a period of length d that began at since, a shard time in milliseconds.
func (t *term) until(since int64, d time.Duration) time.Duration {
	return d - time.Duration(int64(t.replica.Now())-since)*time.Millisecond
}

// untilFlush returns the time until the next flush. It is capped at flushAfter to limit the effect of a clock jump during the wait.
func (t *term) untilFlush(row *state.Partition) time.Duration {
	switch {
	case row.OpenWeight >= machine.FlushWeight:
		return 0
	case row.OpenedAt == 0:
		return flushAfter
	}
	return min(t.until(row.OpenedAt, flushAfter), flushAfter)
}
