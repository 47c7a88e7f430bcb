package promapi

import (
	"cmp"
	"context"
	"maps"
	"math"
	"runtime"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// search holds the parameters that the endpoints for series and labels share.
type search struct {
	selectors []string
	from, to  int64
	limit     int
}

func searchOf(c *call) search {
	s := search{c.all("match[]"), c.bound("start", 0), c.bound("end", serve.MaxTimestampMillis), c.limit("limit")}
	size := 0
	for _, selector := range s.selectors {
		size += len(selector)
	}

	c.AtMost("match[]", size, query.MaxLength, "bytes")
	return s
}

// find calls add with the labels of each series that matches a selector, or of all series if there are no selectors. add returns
// the number of bytes that it adds to the response. If find returns an error, add may still be running in another goroutine.
func (a *API) find(c *call, s search, add func(labels.Labels) int) error {
	if c.Err != nil {
		return c.Err
	}

	return a.Engine.WithSlot(c.Context(), c.database, 0, func(ctx context.Context, source *query.Source) error {
		selectors, err := query.Parser().ParseMetricSelectors(s.selectors)
		if err != nil {
			return serve.Invalidf("match[]: %.500v", err)
		}
		if slices.ContainsFunc(selectors, func(matchers []*labels.Matcher) bool { return len(matchers) == 0 }) {
			return serve.Invalidf("match[]: a selector needs a matcher")
		}
		if len(selectors) == 0 {
			selectors = append(selectors, nil)
		}

		for _, matchers := range selectors {
			err := source.EachSeries(ctx, matchers, s.from, s.to, func(found []store.Series) error {
				const copies = 4
				size := 0
				for _, one := range found {
					size += add(one.Labels)
				}
				return source.Meter(copies * size)
			})
			if err != nil {
				return err
			}
		}

		return nil
	})
}

func (a *API) series(c *call) (any, error) {
	s := searchOf(c)
	if len(s.selectors) == 0 {
		c.Failf("match[] is required")
	}

	var all []labels.Labels
	seen := make(stringSet)
	err := a.find(c, s, func(one labels.Labels) (size int) {
		if len(all) > s.limit {
			return 0
		}
		if size = seen.add(string(one.Bytes(nil))); size > 0 {
			all = append(all, one)
		}
		return size
	})
	if err != nil {
		return nil, err
	}

	slices.SortFunc(all, labels.Compare)
	return truncate(c, all, s.limit), nil
}

// stringSet is a set of non-empty strings.
type stringSet map[string]bool

// add inserts text and returns its approximate memory use in bytes. It returns 0 if text is empty or already present.
func (s stringSet) add(text string) int {
	if s[text] || text == "" {
		return 0
	}
	s[text] = true
	return len(text) + 16
}

func (a *API) labelNames(c *call) (any, error) {
	s := searchOf(c)
	names := make(stringSet)
	err := a.find(c, s, func(one labels.Labels) (size int) {
		one.Range(func(l labels.Label) { size += names.add(l.Name) })
		return size
	})
	if err != nil {
		return nil, err
	}
	return truncate(c, slices.Sorted(maps.Keys(names)), s.limit), nil
}

func (a *API) labelValues(c *call) (_ any, err error) {
	s := searchOf(c)
	values := make(stringSet)

	name := model.UnescapeName(c.PathValue("name"), model.ValueEncodingEscaping)
	if name == model.MetricNameLabel && len(s.selectors) == 0 {
		err = a.eachMetric(c, func(named *state.Named) {
			if query.Overlaps(named, s.from, s.to) {
				values.add(named.Entry.GetName())
			}
		})
	} else {
		err = a.find(c, s, func(one labels.Labels) int { return values.add(one.Get(name)) })
	}

	if err != nil {
		return nil, err
	}
	return truncate(c, slices.Sorted(maps.Keys(values)), s.limit), nil
}

// eachMetric calls f for the metrics of the database, in the order of their names.
func (a *API) eachMetric(c *call, f func(*state.Named)) error {
	if c.Err != nil {
		return c.Err
	}

	all, err := a.Engine.Source(c.Context(), c.database).Names()
	for _, named := range all {
		f(named)
	}
	return err
}

func (a *API) metadata(c *call) (any, error) {
	only := c.text("metric")
	limit := c.limit("limit")
	c.limit("limit_per_metric") // validated but unused: a metric has only one metadata entry

	all := make(map[string][]map[string]string)
	return all, a.eachMetric(c, func(named *state.Named) {
		name := named.Entry.GetName()
		m := named.Entry.GetMetadata()
		isWanted := only == "" || only == name
		if isWanted && m.GetType() != "" && len(all) < limit {
			all[name] = []map[string]string{{"type": m.Type, "help": m.Help, "unit": m.Unit}}
		}
	})
}

// tsdbStatus serves /api/v1/status/tsdb, which lists the metrics with the highest cardinality.
func (a *API) tsdbStatus(c *call) (any, error) {
	type count struct {
		Name  string `json:"name"`
		Value uint32 `json:"value"`
	}

	const defaultLimit = 10
	limit := c.limit("limit")
	counts := []count{}
	sum := uint64(0)

	if limit == math.MaxInt {
		limit = defaultLimit
	}

	err := a.eachMetric(c, func(named *state.Named) {
		if sum += uint64(named.ActiveSeries); named.ActiveSeries > 0 {
			counts = append(counts, count{named.Entry.GetName(), named.ActiveSeries})
		}
	})

	slices.SortStableFunc(counts, func(a, b count) int { return cmp.Compare(b.Value, a.Value) })
	return map[string]any{"headStats": map[string]uint64{"numSeries": sum}, "seriesCountByMetricName": counts[:min(len(counts), limit)]}, err
}

// buildInfo reports the Prometheus version of the embedded engine. Grafana uses it to decide which requests to send.
func (*API) buildInfo(*call) (any, error) {
	return map[string]string{"application": "Holdfast", "version": "3.16.0", "goVersion": runtime.Version()}, nil
}
