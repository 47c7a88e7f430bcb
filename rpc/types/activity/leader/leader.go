// Package leader does the work of a shard's leader for activity events: it seals open pages into files, and rewrites files for
// deletions, for retention and to merge small ones. Each change names the version that it has read, so a deposed leader can do
// no harm.
package leader

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

const (
	// leadershipCheck is how often the node looks which shards it leads.
	leadershipCheck = time.Second
	// sealAfter is how long a page may stay open.
	sealAfter = time.Hour
	// mergeEvery is also the longest time for which a deletion waits.
	mergeEvery = 24 * time.Hour
	// After a deletion, a rewrite waits for minPause, and for pauseFactor times as long as the previous one took.
	minPause, pauseFactor = 2 * time.Second, 50
	// After failures, the pause doubles from minRetry to maxRetry.
	minRetry, maxRetry = 500 * time.Millisecond, 30 * time.Second
)

// Leader works for the shards that its node leads. It has no goroutine until a project exists.
type Leader struct {
	node     serve.Node
	log      *slog.Logger
	projects *project.Set
	store    *store.Store
	// turn is full while the node has the events of a file in memory.
	turn chan struct{}

	written *prometheus.CounterVec
	failed  prometheus.Counter

	stopWatch, stop func()
	work            sync.WaitGroup
}

// Start returns a Leader. The caller must call Close.
func Start(env serve.Env, projects *project.Set, s *store.Store) *Leader {
	l := &Leader{node: env.Node, log: env.Log, projects: projects, store: s, turn: make(chan struct{}, 1)}
	l.written = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_activity_written_bytes_total", Help: "Bytes of the Parquet files that this node has made, by flushing or rewriting.",
	}, []string{"cause"})
	l.failed = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "holdfast_activity_file_failures_total", Help: "Attempts to flush or rewrite a partition that have failed.",
	})
	ctx, stop := context.WithCancel(context.Background())
	l.stop = stop

	l.stopWatch = leaderjob.WhenUsed(env.Node, project.Settings.Name, func() {
		l.work.Go(func() {
			leaderjob.WhileLeading(ctx, l.node, leaderjob.Options{Interval: leadershipCheck}, l.lead, s.Blobs.EmptyTrash, s.Blobs.PurgeWhenLow)
		})
	})
	return l
}

// Metrics returns the leader's metrics.
func (l *Leader) Metrics() []prometheus.Collector { return []prometheus.Collector{l.written, l.failed} }

// Close ends all work.
func (l *Leader) Close() {
	l.stopWatch()
	l.stop()
	l.work.Wait()
}

// term is the work for one shard while this node leads it.
type term struct {
	*Leader
	replica serve.Replica
	queue   *leaderjob.Queue // of the ids of partitions
	paces   sync.Map         // of *pace, by partition
}

// pace keeps the rewrites for deletions from taking much of the node's time.
type pace struct {
	// due is zero unless a deletion waits.
	due  time.Time
	took time.Duration
	// retry is 0 unless the last attempt has failed.
	retry time.Duration
}

// findAll is the key in term.queue that is no id.
const findAll = ""

func (l *Leader) lead(ctx context.Context, _ uint32, r serve.Replica) {
	t := &term{Leader: l, replica: r}
	t.queue = leaderjob.NewQueue(ctx, func(brief context.Context, id string) (time.Duration, error) {
		if id == findAll {
			return leaderjob.Done, t.scan(brief)
		}
		return t.visit(ctx, id), nil // a rewrite takes longer than a request
	})

	stop := r.Watch(func(_ uint64, _ fsm.Time, events []fsm.Event) {
		if len(events) == 0 { // some were missed
			t.queue.Add(findAll)
		}

		for _, e := range events {
			if id, isWork := strings.CutPrefix(string(e.Body), machine.EventPrefix); e.Type == pb.TypeID && isWork {
				t.queue.Add(id)
			}
		}
	})

	defer stop()
	t.queue.Add(findAll)
	t.queue.Wait()
}

func (t *term) scan(ctx context.Context) error {
	for after := new(state.Ids); ; {
		page, err := calls.Ask[state.Ids](ctx, t.replica, store.Call(machine.OpPartitions, after))
		if err != nil {
			return err
		}

		for _, id := range page.Ids {
			t.queue.Add(string(id))
		}

		if len(page.Ids) < machine.PartitionsPerPage {
			return nil
		}
		after.Ids = page.Ids[len(page.Ids)-1:]
	}
}

// visit does what a partition needs now, and returns when to look again.
func (t *term) visit(ctx context.Context, id string) time.Duration {
	stored, _ := t.paces.LoadOrStore(id, &pace{})
	p := stored.(*pace)
	wait, err := t.tend(ctx, []byte(id), p)
	switch code := serve.CodeOf(err); {
	case ctx.Err() != nil, code == fsm.Moved, code == fsm.NotFound && wait == leaderjob.Done:
		t.paces.Delete(id)
		return leaderjob.Done
	case err == nil:
		p.retry = 0
		return wait
	case p.retry == minRetry: // a single failure is normal when leaders change
		t.log.Warn("cannot flush or rewrite activity events; will retry", "error", err)
	}

	p.retry = min(max(2*p.retry, minRetry), maxRetry)
	t.failed.Inc()
	return p.retry
}

// tend returns leaderjob.Done with the error if the partition cannot be read.
func (t *term) tend(ctx context.Context, id []byte, p *pace) (time.Duration, error) {
	brief, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	status, err := calls.Ask[state.Listed](brief, t.replica, store.Call(machine.OpPartition, &state.Ref{Partition: id}))
	if err != nil {
		return leaderjob.Done, err
	}

	row := status.Partition
	untilSeal := t.untilSeal(row)
	untilMerge := t.until(row.MergedAt, mergeEvery)
	untilRewrite := untilMerge

	if row.Applied < row.Marked {
		if p.due.IsZero() {
			p.due = time.Now().Add(max(minPause, pauseFactor*p.took))
		}
		untilRewrite = min(untilRewrite, time.Until(p.due))
	}

	if row.FlushesDone < row.FlushesWanted {
		untilRewrite = 0
	}
	if wait := min(untilSeal, untilRewrite); wait > 0 {
		return wait, nil
	}

	owner, err := t.projects.Of(ctx, id)
	if owner == nil {
		return sealAfter, err // without an error, its deletion is under way
	}

	// A node can lead a shard while it does not hear the catalog's leader. Only the retention must then wait.
	j := &job{term: t, project: owner, partition: id, isBehind: err != nil}
	if untilRewrite > 0 {
		return 0, j.sealOnce(ctx)
	}

	began := time.Now()
	if err := j.rewrite(ctx, untilMerge <= 0 && !j.isBehind); err != nil {
		return 0, err
	}

	p.due, p.took = time.Time{}, time.Since(began)
	if j.isBehind && untilMerge <= 0 {
		return maxRetry, nil
	}
	return 0, nil
}

// until returns how long it is until a duration after a shard time has passed.
func (t *term) until(since int64, d time.Duration) time.Duration {
	return d - time.Duration(int64(t.replica.Now())-since)*time.Millisecond
}

// untilSeal is never more than sealAfter, which limits the harm of a clock that jumps while the leader waits.
func (t *term) untilSeal(row *state.Partition) time.Duration {
	switch {
	case row.OpenWeight >= machine.SealWeight:
		return 0
	case row.OpenedAt == 0:
		return sealAfter
	}
	return min(t.until(row.OpenedAt, sealAfter), sealAfter)
}
