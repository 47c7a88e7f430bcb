package query

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/rollup"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// selection holds the series that a selector matched in one metric.
type selection struct {
	source    *Source
	series    []store.Series
	reading   *store.SeriesData
	level     int
	isCounter bool
	// function is the PromQL function applied to the range selector, and length is the range in milliseconds. Both are zero for an
	// instant selector.
	function string
	length   int64
	// at holds the evaluation times, which are the ends of the ranges.
	at stepGrid
	// rawSamplesExpired is set if the client wants only raw samples, and some have expired.
	rawSamplesExpired bool
}

// levelFor picks the resolution level for a query that starts at time from, and also returns the oldest time that this level retains.
// Among the levels that reach back to from, it picks the coarsest that the client accepts, or else the finest. If no level reaches back
// that far, it picks the one with the oldest data. m may be nil.
func (s *Source) levelFor(class *database.Class, m *state.Metric, from int64) (chosen int, keptFrom int64) {
	from = max(from, int64(m.GetFirstHour())*machine.Hour)
	chosen = -1

	oldestLevel := -1
	oldestFrom := int64(0)
	for level, retention := range class.Retention {
		if s.onlyRaw && level > 0 {
			break
		}
		if retention == 0 && !s.onlyRaw {
			continue
		}

		since := s.now - retention
		if m != nil { // data may have been deleted while the retention was set shorter
			since = max(since, m.Expired[level]+1)
		}

		if oldestLevel < 0 || since < oldestFrom {
			oldestLevel = level
			oldestFrom = since
		}

		isBetter := chosen < 0 || machine.Step(level) <= s.resolution
		if since <= from && isBetter {
			chosen = level
			keptFrom = since
		}
	}

	if chosen < 0 {
		return oldestLevel, oldestFrom
	}
	return chosen, keptFrom
}

// list chooses a level and lists the segments that a selector needs. The right level depends on the metric's row, which is only known
// after the first listing, so list repeats until the choice is stable.
func (s *Source) list(ctx context.Context, name string, from, to int64) (*state.List, *state.Listed, error) {
	class := s.engine.databases.ClassOf(s.database.Name, name)
	partition := s.database.Partition(name)
	var listed *state.Listed
	for previous := (*state.List)(nil); ; {
		level, keptFrom := s.levelFor(class, listed.GetMetric(), from)
		req := &state.List{Partition: partition, Level: uint32(level), WithSources: true, From: max(from, keptFrom), To: to}
		if step := machine.Step(level); level > 0 { // widen the range: interpolating near its ends needs samples outside it
			margin := step + machine.Lookback
			req.From, req.To = machine.Floor(max(from-margin, keptFrom), step), machine.Floor(to+margin, step)+step-1
		}

		if previous != nil && previous.Level == req.Level && previous.From <= req.From {
			return req, listed, nil
		}

		var err error
		if listed, err = s.engine.store.Segments(ctx, req); err != nil || listed.Metric == nil {
			return nil, nil, err
		}
		previous = req
	}
}

// selectIn evaluates a selector against one metric. It returns nil if there are neither matching series nor warnings.
func (s *Source) selectIn(ctx context.Context, name string, hints *storage.SelectHints, matchers []*labels.Matcher) (*selection, error) {
	from := min(max(hints.Start, 0), serve.MaxTimestampMillis)
	to := min(max(hints.End, -1), serve.MaxTimestampMillis)

	req, listed, err := s.list(ctx, name, from, to)
	if listed == nil {
		return nil, err
	}

	found := &selection{source: s, level: int(req.Level), isCounter: store.IsCounter(listed.Entry)}
	if hints.Range > 0 { // otherwise the function gets a subquery, or an instant vector
		found.function = hints.Func
		found.length = hints.Range
	}

	found.at = stepGrid{float64(hints.End-hints.Start-hints.Range) / 1000, float64(hints.Step) / 1000}
	found.rawSamplesExpired = s.onlyRaw && req.From > max(from, int64(listed.Metric.FirstHour)*machine.Hour)
	found.series, err = s.engine.store.Series(ctx, req.Partition, listed, store.Selector{Matchers: matchers, From: max(from, req.From), To: to}, s.Meter)
	switch err := cmp.Or(err, s.chargeSeries(found.series)); {
	case err != nil:
		return nil, err
	case len(found.series) == 0 && found.rawSamplesExpired:
		return found, nil
	case len(found.series) == 0:
		return nil, nil
	}

	ids := make([]uint64, len(found.series))
	for i, one := range found.series {
		ids[i] = one.ID
	}

	found.reading, err = s.engine.store.Read(ctx, req, listed, ids, s.Meter)
	return found, err
}

// column returns the rollup column that the PromQL function needs. avg_over_time also needs the Count column; see read.
func (s *selection) column() sample.Column {
	switch s.function {
	case "min_over_time":
		return sample.Min
	case "max_over_time":
		return sample.Max
	case "sum_over_time", "avg_over_time":
		return sample.Sum
	}
	return sample.Last
}

// notes returns the PromQL warnings and infos that tell the client how downsampling or retention affects the result.
func (s *selection) notes() []error {
	if s.rawSamplesExpired {
		return []error{fmt.Errorf("%w: older raw samples may have expired: ask for a resolution to read their rollups", annotations.PromQLWarning)}
	}
	if s.level == 0 {
		return nil
	}

	step := model.Duration(machine.Step(s.level) * 1e6)
	notes := []error{fmt.Errorf("%w: rollups of %v were read instead of raw samples", annotations.PromQLInfo, step)}

	needsRawSamples := []string{"count_over_time", "changes", "quantile_over_time", "stddev_over_time", "stdvar_over_time"}
	switch {
	case slices.Contains(needsRawSamples, s.function):
		notes = append(notes, fmt.Errorf("%w: %s needs raw samples, and is wrong on rollups", annotations.PromQLWarning, s.function))
	case s.column() != sample.Last && s.length < machine.Step(s.level):
		notes = append(notes, fmt.Errorf("%w: %s has gaps, because its range is shorter than %v", annotations.PromQLWarning, s.function, step))
	}
	return notes
}

// fill returns how to fill in points between downsampled samples. Counters, and the inputs of functions that compute differences, are
// interpolated. All other series repeat their last value.
func (s *selection) fill() rollup.Fill {
	// The engine does not extrapolate next to a counter reset, so a rate can miss up to one interval between points.
	const pointsPerRange = 32

	// Every range and every lookback window must contain a point.
	window := cmp.Or(s.length, s.source.lookback, machine.Lookback)
	comparesValues := []string{"rate", "irate", "increase", "delta", "idelta", "deriv", "predict_linear"}
	if !s.isCounter && !slices.Contains(comparesValues, s.function) {
		return rollup.Fill{Interval: min(window, machine.Lookback)}
	}

	every := min(window, machine.Lookback)
	if s.length > 0 {
		every = max(s.length/pointsPerRange, 1)
	}
	return rollup.Fill{Interval: min(every, machine.Step(s.level)), Interpolate: true, IsCounter: s.isCounter}
}

// checkVisits returns an error if the function would take too long for a series.
func (s *selection) checkVisits(samples []sample.Sample, fill rollup.Fill) error {
	if len(samples) == 0 || s.length == 0 {
		return nil
	}

	points := float64(len(samples))
	if fill.Interval > 0 {
		inRanges := s.at.steps() * float64(s.length)
		points += min(float64(samples[len(samples)-1].T-samples[0].T), inRanges) / float64(fill.Interval)
	}
	return s.at.checkVisits(points, float64(s.length)/1000)
}

// series implements storage.Series.
type series struct {
	store.Series
	selection *selection
}

// Labels implements storage.Series.
func (s *series) Labels() labels.Labels { return s.Series.Labels }

// Iterator implements storage.Series.
func (s *series) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	samples, fill, err := s.selection.read(s.ID)
	if err := cmp.Or(err, s.selection.checkVisits(samples, fill), s.selection.source.countBuckets(samples)); err != nil {
		return rollup.NewIterator(nil, fill, s.selection.source.fail(err))
	}
	return rollup.NewIterator(samples, fill, nil)
}

// read returns the samples of one series, and how to fill in points between them.
func (s *selection) read(id uint64) (_ []sample.Sample, none rollup.Fill, _ error) {
	samples, err := s.reading.Column(id, s.column())
	switch {
	case s.level == 0 || err != nil:
		return samples, none, err
	case s.column() == sample.Last:
		return samples, s.fill(), nil
	case s.function != "avg_over_time":
		return samples, none, nil
	}

	counts, err := s.reading.Column(id, sample.Count)
	return rollup.Average(samples, counts), none, err
}
