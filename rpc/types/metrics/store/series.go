package store

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Series is a series of a metric.
type Series struct {
	ID     uint64
	Labels labels.Labels
}

// seriesList is a cache entry: the series of a metric as of one epoch and series version.
type seriesList struct {
	epoch, version uint64
	series         []Series
}

func (s Series) size() int {
	const overhead = 48
	return overhead + int(s.Labels.ByteSize())
}

// Selector selects the series that satisfy all Matchers and may have samples in [From, To], in Unix milliseconds.
type Selector struct {
	Matchers []*labels.Matcher
	From, To int64
}

// appendMatching appends to found the series in all that satisfy every matcher.
func (s Selector) appendMatching(ctx context.Context, found, all []Series) ([]Series, error) {
	for _, one := range all {
		if !slices.ContainsFunc(s.Matchers, func(m *labels.Matcher) bool { return !m.Matches(one.Labels.Get(m.Name)) }) {
			found = append(found, one)
		}
		if err := ctx.Err(); err != nil { // regular expressions can be slow
			return nil, err
		}
	}
	return found, nil
}

func sizeOf(list []Series) (size int) {
	for _, one := range list {
		size += one.size()
	}
	return size
}

func byLabels(a, b Series) int { return labels.Compare(a.Labels, b.Labels) }

// Series returns the series of a metric that match the selector, sorted by labels.
func (s *Store) Series(ctx context.Context, partition []byte, listed *state.Listed, wanted Selector, meter Meter) (found []Series, _ error) {
	m := listed.Metric

	// Clamp the range to the hours in which the metric has samples, so that more queries share a cache entry.
	req := &state.List{Partition: partition, From: int64(max(machine.HourOf(wanted.From), m.FirstHour)), To: int64(min(machine.HourOf(wanted.To), m.LastHour))}
	if req.From > req.To {
		return nil, nil
	}

	key := fmt.Sprint(string(partition), " ", req.From, req.To)
	if known, ok := s.cache.Get(key).(*seriesList); ok && known.epoch == m.Epoch && known.version == m.SeriesVersion {
		return wanted.appendMatching(ctx, nil, known.series)
	}

	// Collect the non-matching series too, so that the whole list can be cached unless it is too large. Their memory is charged to
	// the meter only until this call returns.
	all := &seriesList{epoch: m.Epoch, version: m.SeriesVersion}
	size := 0
	tempBytes := 0
	defer func() { _ = meter(-tempBytes) }() // a refund fails only because of other charges, which report the error

	for more := true; more; more = len(req.After) > 0 {
		page, err := s.nextSeries(ctx, req, listed)
		if page == nil {
			return nil, err
		}

		before := len(found)
		if found, err = wanted.appendMatching(ctx, found, page); err != nil {
			return nil, err
		}

		matchedBytes := sizeOf(found[before:])
		unmatchedBytes := 0
		if size += sizeOf(page); size <= s.maxCachedListBytes {
			all.series, unmatchedBytes = append(all.series, page...), sizeOf(page)-matchedBytes
		}

		tempBytes += unmatchedBytes
		if err := meter(matchedBytes + unmatchedBytes); err != nil {
			return nil, err
		}
	}

	if size <= s.maxCachedListBytes {
		slices.SortFunc(all.series, byLabels)
		s.cache.Put(key, all, size)
	}

	slices.SortFunc(found, byLabels)
	return found, nil
}

// nextSeries returns the next batch of a paginated series listing and advances the cursor in req. It returns nil on error or if the metric
// was deleted.
func (s *Store) nextSeries(ctx context.Context, req *state.List, listed *state.Listed) ([]Series, error) {
	page, err := Do[state.Listed](ctx, s, machine.OpSeries, req)
	if err != nil || page.Metric.GetEpoch() != listed.Metric.Epoch {
		return nil, err
	}

	list := make([]Series, len(page.Series))
	b := labels.NewScratchBuilder(0)
	for i, row := range page.Series {
		all, err := sample.DecodeLabels(&b, listed.Entry.GetName(), row.Labels)
		if err != nil {
			return nil, err
		}
		list[i] = Series{row.Id, all}
	}

	req.After = page.Next
	return list, nil
}
