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

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// maxSeries limits the total number of series that the selectors of one query match.
const maxSeries = 500_000

// Source gives one query access to a database, and tracks the query's resource use. It implements storage.Queryable, and is safe for
// concurrent use.
type Source struct {
	// These fields mirror Request. Durations are in milliseconds.
	resolution, lookback int64
	onlyRaw              bool

	engine   *Engine
	ctx      context.Context // carries the request's memory reservation
	database database.Database
	now      int64
	cost     cost
	// Names returns the metrics of the database, ordered by name. They are loaded on the first call.
	Names func() ([]*state.Named, error)

	mu                     sync.Mutex
	used, reserved, series int
	regexpWork             float64 // counts against maxRegexpWork
	longestSourceLabel     int     // see cost.longestSourceLabel
	buckets                map[bucket]bool
	firstErr               error
}

// Source returns a Source for a database without acquiring a concurrency slot.
func (e *Engine) Source(ctx context.Context, d database.Database) *Source {
	s := &Source{engine: e, ctx: ctx, database: d, now: e.Now().UnixMilli(), buckets: make(map[bucket]bool)}
	s.Names = sync.OnceValues(func() ([]*state.Named, error) { return e.store.MetricNames(ctx, d, s.Meter) })
	return s
}

// Meter implements store.Meter.
func (s *Source) Meter(bytes int) error {
	const step = 64 << 10
	s.mu.Lock()
	s.used += bytes

	used, toReserve := s.used, s.used-s.reserved
	if toReserve > 0 {
		toReserve += step
		s.reserved += toReserve
	}
	s.mu.Unlock()

	var err error
	if toReserve > 0 && used <= s.engine.memory {
		err = budget.FromContext(s.ctx).Reserve(s.ctx, int64(toReserve))
	}

	if used > s.engine.memory || serve.KindOf(err) == serve.Invalid {
		return executionf("the query needs more than the %d MiB that --memory leaves for one: "+
			"ask for fewer series or a shorter range, or set max_source_resolution", s.engine.memory>>20)
	}
	return err
}

// chargeSeries charges the query for the series that a selector matched, including the labels that it may generate from them.
func (s *Source) chargeSeries(found []store.Series) error {
	var size, work float64
	longestRead := 0
	for _, one := range found {
		labelBytes, sourceLen := int(one.Labels.ByteSize()), s.cost.longestSourceLabel(one.Labels)
		size += s.cost.generated.of(labelBytes) + s.cost.countValuesSteps*float64(labelBytes)*(1+s.cost.generated.copies)
		work += s.cost.regexpWork.of(sourceLen)
		longestRead = max(longestRead, sourceLen)
	}

	s.mu.Lock()
	s.series += len(found)
	s.longestSourceLabel = max(s.longestSourceLabel, longestRead)
	isTooMany := s.series > maxSeries
	s.mu.Unlock()
	if isTooMany {
		return executionf("the query selects more than 500,000 series: add matchers")
	}
	return s.charge(size, work)
}

// chargeJoin charges the query for the pairs of a join. A result can be larger than any selected series, and functions may copy it.
func (s *Source) chargeJoin(d joinCost) error {
	const pairSize = 512 // bytes: the result is a series, with a small buffer and entries in the maps of the engine
	size := d.otherSize + d.pairs*(pairSize+s.cost.generated.bytes)
	size += d.resultSize * (1 + s.cost.generated.copies) * (1 + s.cost.countValuesSteps)

	s.mu.Lock()
	longestRead := s.longestSourceLabel
	s.mu.Unlock()
	return s.charge(size, d.pairs*s.cost.regexpWork.of(longestRead))
}

// charge adds size bytes to the query's memory use, and work to its regular expression work.
func (s *Source) charge(size, work float64) error {
	s.mu.Lock()
	s.regexpWork += work
	totalWork := s.regexpWork
	s.mu.Unlock()

	if err := checkRegexpWork(totalWork); err != nil {
		return err
	}
	return s.Meter(int(min(size, float64(s.engine.memory+1))))
}

// fail returns err, and records it if it is the query's first error. The copy is needed because the engine may wrap the error in a way
// that loses its serve.Kind.
func (s *Source) fail(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.firstErr == nil {
		s.firstErr = err
	}
	return err
}

func (s *Source) failure() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.firstErr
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

// Overlaps reports whether a metric may have samples in [from, to], in Unix milliseconds.
func Overlaps(named *state.Named, from, to int64) bool {
	return named.LastHour != 0 && named.LastHour >= machine.HourOf(from) && named.FirstHour <= machine.HourOf(to)
}

// eachMetric calls f concurrently for each metric that a selector may match, and returns the results in metric name order.
func eachMetric[R any](ctx context.Context, s *Source, matchers []*labels.Matcher, from, to int64, f func(ctx context.Context, name string) (R, error)) ([]R, error) {
	const concurrency = 8
	names, err := s.namesFor(matchers, from, to)
	if err != nil {
		return nil, err
	}

	return calls.Map(ctx, concurrency, names, func(ctx context.Context, name string) (none R, _ error) {
		if err := ctx.Err(); err != nil {
			return none, err
		}
		return f(ctx, name)
	})
}

// EachSeries calls f once per metric with the series that match a selector and had samples in [from, to], rounded to hours. Calls to
// f are serialized. A metric counts against the memory limit only while it is being read.
func (s *Source) EachSeries(ctx context.Context, matchers []*labels.Matcher, from, to int64, f func([]store.Series) error) error {
	var mu sync.Mutex
	_, err := eachMetric(ctx, s, matchers, from, to, func(ctx context.Context, name string) (none struct{}, _ error) {
		partition := s.database.Partition(name)
		used := 0
		listed, err := s.engine.store.Metric(ctx, partition)
		if err != nil || listed.Metric == nil {
			return none, err
		}
		defer func() { _ = s.Meter(-used) }() // releases the memory; any error is due to other allocations, which report it

		retainedFrom := s.now - s.engine.databases.ClassOf(s.database.Name, name).MaxRetentionFrom(0)
		found, err := s.engine.store.Series(ctx, partition, listed, store.Selector{Matchers: matchers, From: max(from, retainedFrom), To: to}, func(bytes int) error {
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

// querier implements storage.Querier. Only Select does real work, because the engine calls nothing else.
type querier struct {
	storage.LabelQuerier
	source       *Source
	defaultHints storage.SelectHints
}

// Select implements storage.Querier.
func (q querier) Select(ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
	if hints == nil {
		hints = &q.defaultHints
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
	current *series
	rest    []*series
	notes   annotations.Annotations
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
	s.current = s.rest[0]
	s.rest = s.rest[1:]
	return true
}

func (s *seriesSet) At() storage.Series                { return s.current }
func (*seriesSet) Err() error                          { return nil }
func (s *seriesSet) Warnings() annotations.Annotations { return s.notes }

// Now returns the default time of a query; see serve.Now.
func (e *Engine) Now() time.Time { return e.store.Now() }
