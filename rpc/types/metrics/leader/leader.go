// Package leader runs the leader job for metrics: it compacts open (not yet compacted) pages into segments, downsamples them, applies
// retention and moves old segments to the bucket. A level is a resolution: level 0 holds the raw samples, and higher levels hold
// increasingly coarse rollups.
//
// Each change is a compare-and-set on the metric's version. This fences off a deposed leader, and lets any node run a compaction when a
// client requests one.
package leader

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

const (
	// leadershipCheckInterval is how often the node checks which shards it leads.
	leadershipCheckInterval = time.Second
	// compactAfter is how long a page may stay open before it is compacted.
	compactAfter = 30 * time.Minute
	// maintenanceInterval is how often job.maintain runs for each metric. It equals the time span of one block of the finest rollups.
	maintenanceInterval = 2 * time.Hour
	// Retries use exponential backoff from minBackoff to maxBackoff.
	minBackoff, maxBackoff = 500 * time.Millisecond, time.Minute
)

// Leader maintains the metrics of the shards that this node leads. It starts no goroutine until a database exists.
type Leader struct {
	node      serve.Node
	log       *slog.Logger
	databases *database.Set
	store     *store.Store
	// memory limits the bytes of pages and segments that all jobs on the node hold.
	memory *semaphore.Weighted
	// urgentJobs counts the jobs that hold memory or wait for it, and must not be delayed by pacing.
	urgentJobs atomic.Int32

	written *prometheus.CounterVec
	failed  prometheus.Counter
}

// Start returns a Leader, whose job runs until the node closes.
func Start(env serve.Env, databases *database.Set, s *store.Store) *Leader {
	l := &Leader{node: env.Node, log: env.Log, databases: databases, store: s, memory: semaphore.NewWeighted(machine.CompactionThreshold)}
	l.written = env.NewCounterVec("holdfast_metrics_written_bytes_total",
		"Bytes of the segments that this node has made, by compaction or downsampling.", "cause")
	l.failed = env.NewCounter("holdfast_metrics_segment_failures_total",
		"Attempts to compact, downsample, expire or move the samples of a metric that have failed.")

	env.OnClose(leaderjob.Start(context.Background(), env.Node, database.Settings.Name, leadershipCheckInterval,
		l.runAsLeader, s.Blobs.EmptyTrash, s.Blobs.PurgeWhenLowOnSpace))
	return l
}

// term is the state of the job for one shard while this node leads it.
type term struct {
	*Leader
	replica serve.Replica
}

// runAsLeader is the leaderjob.Job for one shard. Its keys are partitions, which identify metrics.
func (l *Leader) runAsLeader(ctx context.Context, _ uint32, r serve.Replica) {
	t := &term{Leader: l, replica: r}
	leaderjob.Loop{
		TypeID: pb.TypeID, EventPrefix: machine.EventPrefix, Scan: t.scan, Visit: t.visit,
		MinBackoff: minBackoff, MaxBackoff: maxBackoff, OnFailure: l.reportFailure,
	}.Run(ctx, r)
}

func (l *Leader) reportFailure(err error, failures int) {
	l.failed.Inc()
	if failures == 2 { // a single failure is normal when leaders change
		l.log.Warn("cannot compact or downsample a metric; will retry", "error", err)
	}
}

// scan lists all metrics of the shard.
func (t *term) scan(ctx context.Context, add func(partition string)) error {
	for req := new(state.ListNames); ; {
		page, err := calls.QueryReplica[state.Names](ctx, t.replica, store.Call(machine.OpNames, req))
		if err != nil {
			return err
		}

		for _, named := range page.Metrics {
			add(string(named.Partition))
		}

		if req.After = page.Next; len(req.After) == 0 {
			return nil
		}
	}
}

// visit runs the work that is due for a metric, and returns the delay until the next visit.
func (t *term) visit(ctx context.Context, partition string) (time.Duration, error) {
	wait, err := t.runDueWork(ctx, []byte(partition))
	if errors.Is(err, errConcurrentChange) { // not a failure: the next visit sees the new version
		return minBackoff, nil
	}
	return wait, err
}

// runDueWork compacts or maintains a metric if either is due. It returns the delay until the metric should be checked again.
func (t *term) runDueWork(ctx context.Context, partition []byte) (time.Duration, error) {
	reqCtx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	listed, err := calls.QueryReplica[state.Listed](reqCtx, t.replica, store.Call(machine.OpMetric, &state.Ref{Partition: partition}))
	if err != nil || listed.Metric == nil {
		return leaderjob.NoRequeue, err
	}

	m := listed.Metric
	untilMaintenance := t.until(m.TidiedAt, maintenanceInterval)

	// If there are open pages, postpone maintenance until their compaction is due. Compacting early would produce short chunks.
	wait := untilMaintenance
	if m.OpenedAt != 0 {
		wait = t.until(m.OpenedAt, compactAfter)
	}
	if wait > 0 && m.OpenWeight < machine.CompactionThreshold {
		return wait, nil
	}

	j := &job{Leader: t.Leader, partition: partition, metric: m, now: int64(t.replica.Now())}
	if untilMaintenance > 0 {
		return 0, j.compactOnce(ctx)
	}

	d, err := t.databases.ByID(ctx, m.Database)
	switch {
	case err != nil: // the catalog may be unreachable; compact anyway so that writes can continue
		return 0, cmp.Or(j.compactAll(ctx), err)
	case d.ID == nil: // its database was deleted
		_, err = store.Do[state.Empty](ctx, t.store, machine.OpDelete, &state.Ref{Partition: partition})
		return 0, err
	}
	return 0, j.maintain(ctx, t.databases.ClassOf(d.Name, listed.Entry.GetName()))
}

// until returns the time remaining until since+d, where since is a shard time in milliseconds. The result is capped at d, in case shard
// time jumps back.
func (t *term) until(since int64, d time.Duration) time.Duration {
	return d - time.Duration(max(int64(t.replica.Now())-since, 0))*time.Millisecond
}
