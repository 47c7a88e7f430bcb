// Package ingest implements the write path for samples. A Batch validates the samples of one request. The Writer then declares any
// new series, which registers their labels under a series ID, and appends the samples to their metrics as pages that refer to series
// by ID.
package ingest

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/pages"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// Writer writes batches of samples to their shards. It is safe for concurrent use.
type Writer struct {
	node      serve.Node
	databases *database.Set
	batcher   *pages.Batcher[*run]
	declared  *declarationCache
	names     *names
	queue     *queue
	store     *store.Store
	quotas    quota.Tracker

	samples *prometheus.CounterVec
}

// run is a sample.Run (encoded samples of one metric) with the metric's epoch at the time when its series were declared.
type run struct {
	sample.Run
	epoch uint64
}

// Values of the "outcome" label.
const outcomeStored, outcomeRejected, outcomeShed = "stored", "refused", "thinned"

// New returns a Writer. The caller must call Close.
func New(env serve.Env, databases *database.Set, s *store.Store) *Writer {
	w := &Writer{
		node: env.Node, databases: databases, store: s, batcher: pages.New(env.Node, encode),
		declared: newDeclarationCache(store.MemoryOf(env) / 8), names: newNames(s), queue: newQueue(),
	}

	w.samples = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_metrics_samples_total", Help: "Samples that this node has stored, has rejected permanently, or has shed under load because of their low priority.",
	}, []string{"outcome"})
	for _, outcome := range []string{outcomeStored, outcomeRejected, outcomeShed} {
		w.samples.WithLabelValues(outcome)
	}
	return w
}

// Close fails all pending writes.
func (w *Writer) Close() { w.batcher.Close() }

// Metrics returns the writer's metrics.
func (w *Writer) Metrics() prometheus.Collector { return w.samples }

// Cap returns the limit on the number of samples in flight.
func (w *Writer) Cap() serve.Cap {
	return serve.Cap{Name: "metric_samples_waiting", Max: maxQueued, Used: w.queue.used}
}

// Write returns once a quorum has stored all accepted samples of b; see Batch.RejectionError for the others. After an error, any
// subset may be stored, and a retry is safe. It returns a quota.ExceededError if the database is full.
func (w *Writer) Write(ctx context.Context, d database.Database, b *Batch) error {
	if b.err != nil {
		return b.err
	}
	isBurst, leave, err := w.queue.enter(ctx, b.accepted)
	if err != nil {
		return err
	}
	defer leave()

	done, err := w.reserve(ctx, d, b)
	if err != nil {
		return err
	}
	defer done()

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	for attempts := 3; ; attempts-- {
		a := &attempt{Writer: w, database: d, now: b.Now, isBurst: isBurst}
		err := a.write(ctx, b)
		if err == nil {
			a.report(b)
			return nil
		}

		if serve.CodeOf(err) != fsm.Stale || attempts == 1 {
			return err
		}
		w.declared.forget(a.parts) // one of the metrics was deleted or restored
	}
}

// reserve counts a batch against the quota of its database; see quota.Tracker.Reserve.
func (w *Writer) reserve(ctx context.Context, d database.Database, b *Batch) (done func(), _ error) {
	// The estimate assumes that all series are new. The quota tracker corrects it when it next measures the database's size.
	const sampleBytes = 16
	bytes := int64(b.accepted) * sampleBytes
	for _, m := range b.metrics {
		for _, s := range m.series {
			bytes += int64(len(s.labels)) + machine.SeriesOverhead
		}
	}

	measure := func(ctx context.Context) (quota.Usage, error) {
		used, err := w.store.UsedBytes(ctx, d)
		return quota.Usage{Used: used}, err
	}
	return w.quotas.Reserve(ctx, quota.Container{ID: string(d.ID), Kind: "database", Quota: w.databases.QuotaOf(d.Name), Measure: measure}, bytes)
}

// attempt is one attempt to write a batch.
type attempt struct {
	*Writer
	database database.Database
	now      int64
	isBurst  bool
	parts    []*part

	stored Counts
	shed   int
}

// part is the portion of a write attempt that belongs to one metric.
type part struct {
	*metric
	class     *database.Class
	partition []byte
	known     *knownMetric
	epoch     uint64
	// ids holds the ID for each of metric.series.
	ids []uint64
	// problem is the reason for rejecting the whole metric, and rejected holds the reasons for individual series.
	problem  string
	rejected map[uint64]string
}

func (a *attempt) write(ctx context.Context, b *Batch) error {
	for _, m := range slices.SortedFunc(maps.Values(b.metrics), func(a, b *metric) int { return strings.Compare(a.name, b.name) }) {
		m.series = slices.DeleteFunc(m.series, func(s series) bool { return s.from == s.to })
		if len(m.series) == 0 && m.metadata == nil {
			continue
		}

		p := &part{metric: m, class: a.databases.ClassOf(a.database.Name, m.name), partition: a.database.Partition(m.name), ids: make([]uint64, len(m.series))}
		for i, s := range m.series {
			p.ids[i] = a.database.SeriesID(s.labels)
		}
		a.parts = append(a.parts, p)
	}

	if err := a.declare(ctx); err != nil {
		return err
	}

	var items []pages.Item[*run]
	for _, p := range a.parts {
		if p.problem == "" {
			items = a.appendRuns(items, p)
		}
	}
	return a.batcher.Append(ctx, items)
}

// targetRunBytes is the size at which appendRuns starts a new run. It leaves space for one more sample within pages.MaxItemBytes.
const targetRunBytes = pages.MaxItemBytes / 3

// appendRuns encodes the accepted samples of p as runs and appends them to items. During a burst, it sheds the samples of a
// low-priority metric down to one per series per minute.
func (a *attempt) appendRuns(items []pages.Item[*run], p *part) []pages.Item[*run] {
	const commandSize = 48 // bytes of an Append command, excluding the page of samples
	first := len(items)
	shouldShed := a.isBurst && p.class.LowPriority
	for i, one := range p.series {
		if p.rejected[p.ids[i]] != "" {
			continue
		}

		for at, s := range p.samples[one.from:one.to] {
			if shouldShed && !s.IsStale() && !p.known.isFirstInMinute(p.ids[i], s.T) {
				a.shed++
				continue
			}

			if len(items) == first || items[len(items)-1].Size >= targetRunBytes {
				r := &run{epoch: p.epoch}
				r.Grow(min(len(p.samples)-one.from-at, targetRunBytes/16))
				items = append(items, pages.Item[*run]{Partition: string(p.partition), Value: r})
			}

			item := &items[len(items)-1]
			item.Value.Add(p.ids[i], s)
			item.Size = item.Value.Size() + commandSize
			a.stored.add(s)
		}
	}

	return items
}

// report records the outcome of a successful attempt in b and in the writer's counters.
func (a *attempt) report(b *Batch) {
	for _, p := range a.parts {
		for i, s := range p.series {
			if reason := cmp.Or(p.problem, p.rejected[p.ids[i]]); reason != "" {
				b.Reject(s.to-s.from, p.name, reason)
			}
		}
	}

	b.Stored = a.stored
	a.samples.WithLabelValues(outcomeStored).Add(float64(a.stored.Sum()))
	a.samples.WithLabelValues(outcomeRejected).Add(float64(b.Rejected))
	a.samples.WithLabelValues(outcomeShed).Add(float64(a.shed))
}

// encode merges the runs of one metric into a page, and returns the command that appends the page.
func encode(partition string, runs []*run) fsm.Call {
	req := &state.Append{Partition: []byte(partition), Epoch: runs[0].epoch, MinTime: runs[0].MinTime}
	list := make([]*sample.Run, len(runs))
	for i, r := range runs {
		// Use the oldest epoch, so that the shard rejects the page if any run is stale.
		list[i], req.Epoch, req.MinTime = &r.Run, min(req.Epoch, r.epoch), min(req.MinTime, r.MinTime)
	}

	req.Page = sample.EncodePage(list)
	return store.Call(machine.OpAppend, req)
}
