package query

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// maxSeries is the number of series that the selectors of one query may find together.
const maxSeries = 500_000

// Source holds the series of a database for one query. It implements storage.Queryable, and is safe for concurrent use.
type Source struct {
	// These are as in Request, in milliseconds.
	resolution, lookback int64
	onlyRaw              bool

	engine   *Engine
	ctx      context.Context // carries the request's memory reservation
	database database.Database
	now      int64
	cost     cost
	// Names returns the metrics of the database, ordered by name.
	Names func() ([]*state.Named, error)

	mu                     sync.Mutex
	used, reserved, series int
	matched                float64 // for maxMatching
	longestRead            int     // see cost.longestRead
	buckets                map[bucket]bool
	failed                 error
}

// Source returns the series of a database without acquiring a concurrency slot.
func (e *Engine) Source(ctx context.Context, d database.Database) *Source {
	s := &Source{engine: e, ctx: ctx, database: d, now: time.Now().UnixMilli(), buckets: make(map[bucket]bool)}
	s.Names = sync.OnceValues(func() ([]*state.Named, error) { return e.store.Names(ctx, d, s.Meter) })
	return s
}

// Meter implements store.Meter.
func (s *Source) Meter(bytes int) error {
	const step = 64 << 10
	s.mu.Lock()
	s.used += bytes

	used, missing := s.used, s.used-s.reserved
	if missing > 0 {
		missing += step
		s.reserved += missing
	}

	s.mu.Unlock()

	var err error
	if missing > 0 && used <= s.engine.memory {
		err = budget.From(s.ctx).Reserve(s.ctx, int64(missing))
	}

	if used > s.engine.memory || serve.KindOf(err) == serve.Invalid {
		return executionf("the query needs more than the %d MiB that --memory leaves for one: "+
			"ask for fewer series or a shorter range, or set max_source_resolution", s.engine.memory>>20)
	}
	return err
}

// count counts the series that a selector has found.
func (s *Source) count(found []store.Series) error {
	var size, matching float64
	longestRead := 0
	for _, one := range found {
		own, read := int(one.Labels.ByteSize()), s.cost.longestRead(one.Labels)
		size += s.cost.made.of(own) + s.cost.countedSteps*float64(own)*(1+s.cost.made.copies)
		matching += s.cost.matching.of(read)
		longestRead = max(longestRead, read)
	}

	s.mu.Lock()
	s.series += len(found)
	s.longestRead = max(s.longestRead, longestRead)
	isTooMany := s.series > maxSeries
	s.mu.Unlock()
	if isTooMany {
		return executionf("the query selects more than 500,000 series: add matchers")
	}
	return s.charge(size, matching)
}

// countJoined counts the pairs of a join. Their results can be larger than any selected series, and functions may copy them.
func (s *Source) countJoined(d demand) error {
	const pairSize = 512 // bytes: the result is a series, with a small buffer and entries in the maps of the engine
	size := d.otherSize + d.pairs*(pairSize+s.cost.made.bytes)
	size += d.resultSize * (1 + s.cost.made.copies) * (1 + s.cost.countedSteps)

	s.mu.Lock()
	longestRead := s.longestRead
	s.mu.Unlock()
	return s.charge(size, d.pairs*s.cost.matching.of(longestRead))
}

// charge adds bytes to the memory of the query, and work for maxMatching.
func (s *Source) charge(size, matching float64) error {
	s.mu.Lock()
	s.matched += matching
	matched := s.matched
	s.mu.Unlock()

	if err := checkMatching(matched); err != nil {
		return err
	}
	return s.Meter(int(min(size, float64(s.engine.memory+1))))
}

// fail records the first error, because the engine may hide its kind, and returns err.
func (s *Source) fail(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failed == nil {
		s.failed = err
	}
	return err
}

func (s *Source) failure() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failed
}

// namesFor returns the names of the metrics in which a selector may find samples.
func (s *Source) namesFor(matchers []*labels.Matcher, from, to int64) (names []string, _ error) {
	ofName := slices.DeleteFunc(slices.Clone(matchers), func(m *labels.Matcher) bool { return m.Name != model.MetricNameLabel })
	for _, m := range ofName {
		if m.Type == labels.MatchEqual && s.database.ID != nil {
			return []string{m.Value}, nil
		}
	}

	all, err := s.Names()
	for _, named := range all {
		name := named.Entry.GetName()
		if Overlaps(named, from, to) && !slices.ContainsFunc(ofName, func(m *labels.Matcher) bool { return !m.Matches(name) }) {
			names = append(names, name)
		}
	}
	return names, err
}

// Overlaps reports whether a metric may have samples from one time to another.
func Overlaps(named *state.Named, from, to int64) bool {
	return named.LastHour != 0 && named.LastHour >= machine.HourOf(from) && named.FirstHour <= machine.HourOf(to)
}

// eachMetric calls f for the metrics in which a selector may find samples, several at a time, and returns the results by name.
func eachMetric[R any](ctx context.Context, s *Source, matchers []*labels.Matcher, from, to int64, f func(ctx context.Context, name string) (R, error)) ([]R, error) {
	const concurrency = 8
	names, err := s.namesFor(matchers, from, to)
	if err != nil {
		return nil, err
	}

	results := make([]R, len(names))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(concurrency)

	for i, name := range names {
		group.Go(func() (err error) {
			if err = ctx.Err(); err == nil {
				results[i], err = f(ctx, name)
			}
			return err
		})
	}
	return results, group.Wait()
}

// EachSeries calls f, for one metric at a time, with the series that match a selector and had samples in the hours of a range. Only
// the metrics that are being read count against the memory.
func (s *Source) EachSeries(ctx context.Context, matchers []*labels.Matcher, from, to int64, f func([]store.Series) error) error {
	var mu sync.Mutex
	_, err := eachMetric(ctx, s, matchers, from, to, func(ctx context.Context, name string) (none struct{}, _ error) {
		partition := s.database.Partition(name)
		used := 0
		listed, err := s.engine.store.Metric(ctx, partition)
		if err != nil || listed.Metric == nil {
			return none, err
		}
		defer func() { _ = s.Meter(-used) }() // an error here concerns other allocations, whose owners also see it

		kept := s.now - s.engine.databases.ClassOf(s.database.Name, name).KeptFrom(0)
		found, err := s.engine.store.Series(ctx, partition, listed, store.Selector{Matchers: matchers, From: max(from, kept), To: to}, func(bytes int) error {
			used += bytes
			return s.Meter(bytes)
		})
		if err != nil {
			return none, err
		}

		mu.Lock()
		defer mu.Unlock()
		return none, f(found)
	})

	return err
}

// Querier implements storage.Queryable.
func (s *Source) Querier(from, to int64) (storage.Querier, error) {
	return querier{storage.NoopQuerier(), s, storage.SelectHints{Start: from, End: to}}, nil
}

// querier has only Select, which is all that the engine calls.
type querier struct {
	storage.LabelQuerier
	source *Source
	whole  storage.SelectHints
}

// Select implements storage.Querier.
func (q querier) Select(ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
	if hints == nil {
		hints = &q.whole
	}

	s := q.source
	if err := s.failure(); err != nil {
		return storage.ErrSeriesSet(err)
	}

	selections, err := eachMetric(ctx, s, matchers, hints.Start, hints.End, func(ctx context.Context, name string) (*selection, error) {
		return s.selectIn(ctx, name, hints, matchers)
	})
	if err != nil {
		return storage.ErrSeriesSet(s.fail(err))
	}

	set := &seriesSet{}
	for _, one := range selections {
		if one != nil {
			set.add(one)
		}
	}

	if len(selections) > 1 {
		slices.SortFunc(set.rest, func(a, b *series) int { return labels.Compare(a.Series.Labels, b.Series.Labels) })
	}
	return set
}

// seriesSet implements storage.SeriesSet.
type seriesSet struct {
	at    *series
	rest  []*series
	notes annotations.Annotations
}

func (s *seriesSet) add(from *selection) {
	for _, one := range from.series {
		s.rest = append(s.rest, &series{one, from})
	}
	for _, note := range from.notes() {
		s.notes.Add(note)
	}
}

func (s *seriesSet) Next() bool {
	if len(s.rest) == 0 {
		return false
	}
	s.at = s.rest[0]
	s.rest = s.rest[1:]
	return true
}

func (s *seriesSet) At() storage.Series                { return s.at }
func (*seriesSet) Err() error                          { return nil }
func (s *seriesSet) Warnings() annotations.Annotations { return s.notes }
