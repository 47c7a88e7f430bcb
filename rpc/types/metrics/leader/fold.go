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

var errOvertaken = errors.New("another node has changed the segments of the metric")

// job is a series of changes to one metric, each of which builds on the version of the previous one.
type job struct {
	*Leader
	partition []byte
	// metric is the row after the last change.
	metric *state.Metric
	now    int64
	// staged has the segments that the next change adds.
	staged []*state.Segment
}

// Compact compacts, downsamples and expires a metric immediately, and returns the sizes of its segments.
func (l *Leader) Fold(ctx context.Context, d database.Database, name string) (*pb.FoldedMetric, error) {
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

		j := &job{Leader: l, partition: partition, metric: listed.Metric, now: int64(l.node.Now(shard))}
		if err = j.tidy(ctx, l.databases.ClassOf(d.Name, name)); err == nil {
			return j.sizes(ctx)
		}
		if !errors.Is(err, errOvertaken) {
			return nil, err
		}
		if err := sleep.For(ctx, 50*time.Millisecond); err != nil {
			return nil, err
		}
	}
}

func (j *job) sizes(ctx context.Context) (*pb.FoldedMetric, error) {
	r := &pb.FoldedMetric{}
	for level := range uint32(machine.Levels) {
		listed, err := j.store.Segments(ctx, &state.List{Partition: j.partition, Level: level, To: math.MaxInt64})
		if err != nil {
			return nil, err
		}

		sum := &r.RollupBytes
		if level == 0 {
			sum = &r.RawBytes
		}

		for _, s := range listed.Segments {
			*sum += uint64(s.Bytes)
		}
	}

	return r, nil
}

// checkVersion passes listed through, or returns errConcurrentChange if another node has changed the metric during the job.
func (j *job) own(listed *state.Listed, err error) (*state.Listed, error) {
	if err != nil {
		return nil, err
	}
	if listed.Metric.GetVersion() != j.metric.Version || listed.Metric.GetEpoch() != j.metric.Epoch {
		return nil, errOvertaken
	}

	j.metric = listed.Metric
	return listed, nil
}

// withMemory calls f once memory for its input is available. Small jobs reserve a minimum, which limits concurrency.
func (j *job) withMemory(ctx context.Context, bytes int64, f func() error) error {
	const atOnce = 4
	bytes = min(max(bytes, machine.FoldWeight/atOnce), machine.FoldWeight)
	if err := j.memory.Acquire(ctx, bytes); err != nil {
		return err
	}
	defer j.memory.Release(bytes)
	return f()
}

// foldAll folds the pages that are open now.
func (j *job) foldAll(ctx context.Context) error {
	listed, err := j.own(j.store.Metric(ctx, j.partition))
	for err == nil && j.metric.Folded < listed.End {
		err = j.foldOnce(ctx)
	}
	return err
}

// foldOnce folds the first open pages, if there are any.
func (j *job) foldOnce(ctx context.Context) error {
	return j.withMemory(ctx, j.metric.OpenWeight, func() error {
		listed, err := j.own(j.store.Metric(ctx, j.partition))
		if err != nil || listed.Metric.Folded >= listed.End {
			return err
		}

		q := &state.Change{}
		lists := make(map[uint64]*[]sample.Sample)
		listOf := func(id uint64) *[]sample.Sample {
			list := lists[id]
			if list == nil {
				list = new([]sample.Sample)
				lists[id] = list
			}
			return list
		}

		err = j.store.EachOpenPage(ctx, j.partition, listed, func(page *pagestate.Page) (bool, error) {
			_, err := sample.ReadPage(page.Data, listOf)
			q.Folded, q.FoldedWeight = page.Number+1, q.FoldedWeight+machine.Weight(page.Data)
			return q.FoldedWeight < machine.FoldWeight, err
		})
		if err != nil {
			return err
		}
		return j.change(ctx, q, j.stageRaw(ctx, lists))
	})
}

func (j *job) stageRaw(ctx context.Context, lists map[uint64]*[]sample.Sample) error {
	var b sample.Builder
	for _, id := range slices.Sorted(maps.Keys(lists)) {
		if err := b.Add(id, sample.Last, sample.Merge(*lists[id])); err != nil {
			return err
		}
		if err := j.stage(ctx, &b, 0); err != nil {
			return err
		}
	}

	b.Finish()
	return j.stage(ctx, &b, 0)
}

// stage stores the full segments of a builder for the next change.
func (j *job) stage(ctx context.Context, b *sample.Builder, level int) error {
	for _, segment := range b.Full {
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

	b.Full = nil
	return nil
}

// change commits q with the staged segments. If failure is not nil, it discards the segments and returns failure.
func (j *job) change(ctx context.Context, q *state.Change, failure error) error {
	q.Partition = j.partition
	q.Version = j.metric.Version
	q.Epoch = j.metric.Epoch
	q.Abandons = failure != nil
	q.Add = j.staged
	j.staged = nil

	if failure != nil && len(q.Add) == 0 {
		return failure
	}

	done, err := store.Do[state.Changed](ctx, j.store, machine.OpChange, q)
	if err := cmp.Or(failure, err); err != nil {
		return err
	}
	if done.Metric == nil {
		return errOvertaken
	}

	j.metric = done.Metric
	return nil
}
