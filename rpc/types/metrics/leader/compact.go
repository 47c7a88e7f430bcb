package leader

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

var errConcurrentChange = errors.New("another node has changed the segments of the metric")

// job is a sequence of changes to one metric. Each change is a compare-and-set on the version that the previous change returned.
type job struct {
	*Leader
	partition []byte
	// metric is the metric's row as of the job's last read or change.
	metric *state.Metric
	now    int64 // shard time at the start of the job, in milliseconds
	// staged holds the segments that have been uploaded but not yet committed. The next change commits them.
	staged []*state.Segment
	// isRequested means that a client waits for the job.
	isRequested bool
}

// Compact compacts, downsamples and expires a metric immediately, and returns the total size of its raw and rollup segments.
func (l *Leader) Compact(ctx context.Context, d database.Database, name string) (*pb.FoldedMetric, error) {
	// Catch up with the catalog first: a stale class could delete samples whose retention has been extended.
	if _, err := l.databases.ByID(ctx, d.ID); err != nil {
		return nil, err
	}

	partition := d.Partition(name)
	for {
		shard, err := serve.ShardAt(l.node, pages.SlotOf(partition))
		if err != nil {
			return nil, err
		}

		listed, err := l.store.Metric(ctx, partition)
		if err != nil || listed.Metric == nil {
			return nil, cmp.Or(err, serve.Errorf(serve.NotFound, "the database has no such metric"))
		}

		j := &job{Leader: l, partition: partition, metric: listed.Metric, now: int64(l.node.Now(shard)), isRequested: true}
		if err = j.maintain(ctx, l.databases.ClassOf(d.Name, name)); err == nil {
			return j.sizes(ctx)
		}
		if !errors.Is(err, errConcurrentChange) {
			return nil, err
		}
		if err := sleep.For(ctx, 50*time.Millisecond); err != nil {
			return nil, err
		}
	}
}

// sizes returns the total stored bytes of the metric's raw segments and of its rollup segments.
func (j *job) sizes(ctx context.Context) (*pb.FoldedMetric, error) {
	resp := &pb.FoldedMetric{}
	for level := range uint32(machine.NumLevels) {
		listed, err := j.store.Segments(ctx, &state.List{Partition: j.partition, Level: level, To: math.MaxInt64})
		if err != nil {
			return nil, err
		}

		sum := &resp.RollupBytes
		if level == 0 {
			sum = &resp.RawBytes
		}
		for _, s := range listed.Segments {
			*sum += uint64(s.Bytes)
		}
	}

	return resp, nil
}

// throttle returns a function to call between the steps of a long task. It pauses while foreground calls are slow, unless an urgent job
// holds memory or waits for it.
func (j *job) throttle(ctx context.Context) (pause func()) {
	pauseUntil := serve.PacerOf(j.node).Start()
	return func() {
		if j.urgentJobs.Load() == 0 {
			pauseUntil(ctx.Done()) // on cancellation, the next store call fails
		}
	}
}

// checkVersion takes the results of a store call that reads the metric. It returns errConcurrentChange if another job has changed the
// metric since this job last saw it. Otherwise it refreshes j.metric and returns listed.
func (j *job) checkVersion(listed *state.Listed, err error) (*state.Listed, error) {
	if err != nil {
		return nil, err
	}
	if listed.Metric.GetVersion() != j.metric.Version || listed.Metric.GetEpoch() != j.metric.Epoch {
		return nil, errConcurrentChange
	}

	j.metric = listed.Metric
	return listed, nil
}

// withMemory reserves bytes from the node's memory budget, blocking if necessary, and calls f. Every call reserves at least a quarter
// of the budget, so at most four run concurrently.
func (j *job) withMemory(ctx context.Context, bytes int64, f func() error) error {
	const concurrency = 4
	bytes = min(max(bytes, machine.CompactionThreshold/concurrency), machine.CompactionThreshold)

	// A metric that falls behind must catch up before it rejects writes at machine.MaxWeight.
	if j.isRequested || j.metric.OpenWeight > 2*machine.CompactionThreshold {
		j.urgentJobs.Add(1)
		defer j.urgentJobs.Add(-1)
	}

	if err := j.memory.Acquire(ctx, bytes); err != nil {
		return err
	}
	defer j.memory.Release(bytes)
	return f()
}

// compactAll compacts every page that is open (not yet compacted) when it is called. Pages appended later may stay open.
func (j *job) compactAll(ctx context.Context) error {
	listed, err := j.checkVersion(j.store.Metric(ctx, j.partition))
	for err == nil && j.metric.Folded < listed.End {
		err = j.compactOnce(ctx)
	}
	return err
}

// compactOnce compacts the oldest open pages, about machine.CompactionThreshold bytes at most, into raw segments.
func (j *job) compactOnce(ctx context.Context) error {
	return j.withMemory(ctx, j.metric.OpenWeight, func() error {
		listed, err := j.checkVersion(j.store.Metric(ctx, j.partition))
		if err != nil || listed.Metric.Folded >= listed.End {
			return err
		}

		req := &state.Change{}
		samplesByID := make(map[uint64]*[]sample.Sample)
		listOf := func(id uint64) *[]sample.Sample {
			list := samplesByID[id]
			if list == nil {
				list = new([]sample.Sample)
				samplesByID[id] = list
			}
			return list
		}

		pause := j.throttle(ctx)
		err = j.store.EachOpenPage(ctx, j.partition, listed, func(page *pagestate.Page) (bool, error) {
			pause()
			_, err := sample.DecodePage(page.Data, listOf)
			req.Folded, req.FoldedWeight = page.Number+1, req.FoldedWeight+machine.CompactionCost(page.Data)
			return req.FoldedWeight < machine.CompactionThreshold, err
		})
		if err != nil {
			return err
		}
		return j.change(ctx, req, j.stageRaw(ctx, samplesByID))
	})
}

// stageRaw sorts and deduplicates the samples of each series, encodes them as raw (level 0) segments, and stages the segments.
func (j *job) stageRaw(ctx context.Context, samplesByID map[uint64]*[]sample.Sample) error {
	var b sample.Builder
	pause := j.throttle(ctx)
	for _, id := range slices.Sorted(maps.Keys(samplesByID)) {
		pause()
		if err := b.Add(id, sample.Last, sample.Merge(*samplesByID[id])); err != nil {
			return err
		}
		if err := j.stage(ctx, &b, 0); err != nil {
			return err
		}
	}

	b.Finish()
	return j.stage(ctx, &b, 0)
}

// stage uploads the builder's finished segments and adds them to j.staged, so that the next call to job.change commits them.
func (j *job) stage(ctx context.Context, b *sample.Builder, level int) error {
	for _, segment := range b.Finished {
		row, err := j.store.Stage(ctx, j.partition, segment)
		if err != nil {
			return err
		}

		cause := "rollup"
		if row.Level = uint32(level); level == 0 {
			row.FirstPage = j.metric.Folded
			cause = "fold"
		}

		j.staged = append(j.staged, row)
		j.written.WithLabelValues(cause).Add(float64(row.Bytes))
	}

	b.Finished = nil
	return nil
}

// change commits req together with the staged segments. If stageErr is not nil, change discards the staged segments instead and
// returns stageErr.
func (j *job) change(ctx context.Context, req *state.Change, stageErr error) error {
	req.Partition = j.partition
	req.Version = j.metric.Version
	req.Epoch = j.metric.Epoch
	req.Abandons = stageErr != nil
	req.Add = j.staged
	j.staged = nil

	if stageErr != nil && len(req.Add) == 0 {
		return stageErr
	}

	resp, err := store.Do[state.Changed](ctx, j.store, machine.OpChange, req)
	if err := cmp.Or(stageErr, err); err != nil {
		return err
	}
	if resp.Metric == nil {
		return errConcurrentChange
	}

	j.metric = resp.Metric
	return nil
}
