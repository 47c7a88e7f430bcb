// Package promql runs Prometheus' own PromQL tests against Holdfast's metrics storage.
package promql

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

func TestCorpusPassesBeforeCompaction(t *testing.T) { runCorpus(t, false) }

func TestCorpusPassesAfterCompaction(t *testing.T) { runCorpus(t, true) }

func runCorpus(t *testing.T, compact bool) {
	c := startCluster(t)
	count := 0
	c.compactOnCommit = compact

	engine := promqltest.NewTestEngine(t, false, 0, promqltest.DefaultMaxSamplesPerQuery)
	promqltest.RunBuiltinTestsWithStorage(withoutStartTimes{t}, engine, func(t testing.TB) storage.Storage {
		count++
		d, err := c.databases.GetOrCreate(t.Context(), fmt.Sprint("test", count))
		if err != nil {
			t.Fatal(err)
		}
		return &shiftedStorage{cluster: c, ctx: t.Context(), database: d, offsetMillis: time.Now().UnixMilli()}
	})
}

// withoutStartTimes skips the test file for start timestamps, which Holdfast does not store.
type withoutStartTimes struct{ *testing.T }

func (t withoutStartTimes) Run(name string, f func(*testing.T)) bool {
	return strings.HasSuffix(name, "/start_timestamps.test") || t.T.Run(name, f)
}

// cluster is an in-memory cluster, plus the components of the metrics service that write and read samples.
type cluster struct {
	api             pb.MetricsClient
	databases       *database.Set
	writer          *ingest.Writer
	engine          *query.Engine
	compactOnCommit bool // compact the written metrics after every commit
}

func startCluster(t *testing.T) *cluster {
	var env serve.Env
	typ := metrics.Type
	typ.Open = func(given serve.Env) (*serve.Service, error) {
		env = given
		return metrics.Type.Open(env)
	}

	nodes := servetest.New(t, nil, typ)
	t.Cleanup(nodes.Close)

	s, storeErr := store.Open(env)
	databases, err := database.Open(env, false)
	if err := errors.Join(storeErr, err); err != nil {
		t.Fatal(err)
	}

	return &cluster{api: pb.NewMetricsClient(nodes.Conn), databases: databases, writer: ingest.New(env, databases, s), engine: query.New(env, databases, s, "test queries", 1)}
}

// shiftedStorage adapts a Holdfast database to storage.Storage. The corpus uses timestamps near the Unix epoch, so the adapter
// shifts them to the present on writes, and back on reads. It implements only the methods that the tests call.
type shiftedStorage struct {
	storage.Storage
	*cluster
	ctx          context.Context
	database     database.Database
	offsetMillis int64 // the Unix time in milliseconds that corresponds to time 0 in the corpus
}

func (*shiftedStorage) Close() error { return nil }

func (s *shiftedStorage) AppenderV2(context.Context) storage.AppenderV2 {
	return &appender{s, ingest.NewBatch(time.Now(), store.Unmetered), make(map[string]bool)}
}

type appender struct {
	*shiftedStorage
	batch *ingest.Batch
	names map[string]bool
}

func (a *appender) Append(_ storage.SeriesRef, all labels.Labels, _, t int64, v float64, _ *histogram.Histogram, h *histogram.FloatHistogram, _ storage.AppendV2Options) (storage.SeriesRef, error) {
	s := sample.Sample{T: a.offsetMillis + t, F: v}
	if h != nil {
		s.H = h.Copy()
	}

	a.batch.Now, a.names[all.Get("__name__")] = s.T, true // as if each sample arrived on time
	a.batch.StartSeriesFromLabels(all)
	a.batch.Add(s)
	return 0, nil
}

func (*appender) Rollback() error { return nil }

func (a *appender) Commit() error {
	err := errors.Join(a.writer.Write(a.ctx, a.database, a.batch), a.batch.RejectionError())
	for name := range a.names {
		if a.compactOnCommit && err == nil {
			_, err = a.api.Fold(a.ctx, &pb.MetricRequest{Database: a.database.Name, Metric: name})
		}
	}
	return err
}

func (s *shiftedStorage) Querier(from, to int64) (storage.Querier, error) {
	q, err := s.engine.Source(s.ctx, s.database).Querier(s.offsetMillis+from, s.offsetMillis+to)
	return querier{q, s.offsetMillis}, err
}

type querier struct {
	storage.Querier
	offsetMillis int64
}

func (q querier) Select(ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
	moved := *hints
	moved.Start = q.offsetMillis + hints.Start
	moved.End = q.offsetMillis + hints.End
	return seriesSet{q.Querier.Select(ctx, sorted, &moved, matchers...), q.offsetMillis}
}

type seriesSet struct {
	storage.SeriesSet
	offsetMillis int64
}

func (s seriesSet) At() storage.Series {
	series := s.SeriesSet.At()
	return &storage.SeriesEntry{Lset: series.Labels(), SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator {
		return iterator{series.Iterator(nil), s.offsetMillis}
	}}
}

type iterator struct {
	chunkenc.Iterator
	offsetMillis int64
}

// millis is a timestamp in milliseconds. The alias prevents go vet from mistaking iterator.Seek for a malformed io.Seeker method.
type millis = int64

func (it iterator) Seek(t millis) chunkenc.ValueType { return it.Iterator.Seek(it.offsetMillis + t) }

func (it iterator) AtT() int64 { return it.Iterator.AtT() - it.offsetMillis }

func (it iterator) At() (int64, float64) {
	t, v := it.Iterator.At()
	return t - it.offsetMillis, v
}

func (it iterator) AtFloatHistogram(into *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := it.Iterator.AtFloatHistogram(into)
	return t - it.offsetMillis, h
}
