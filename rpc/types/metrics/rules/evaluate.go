package rules

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/template"

	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// alertsMetric is the name of the metric that has one series per pending or firing alert, as in Prometheus.
const alertsMetric, stateLabel = "ALERTS", "alertstate"

// retryTimeout is how long a tick is retried while a shard is unavailable. After that, the rule fails so that the other rules of its
// group can continue.
const retryTimeout = 30 * time.Second

// evaluation is one evaluation of a rule group. Its scheduled time is called the tick.
type evaluation struct {
	*Runner
	group     *Group
	database  database.Database
	tick      int64
	prevState *State
	pool      *workerPool
	// written holds the series that each rule last wrote, by Rule.Key. A new leader does not know them, so it cannot write their
	// stale markers.
	written map[string][]labels.Labels

	alertBytes int
}

// run returns the next state. An error means that the tick should be repeated.
func (e *evaluation) run(ctx context.Context) (*State, error) {
	next := &State{Tick: e.tick, Outcomes: make(map[string]Outcome)}
	e.prevState = e.prevState.migrateAlerts(e.group.Rules)

	for _, r := range e.group.Rules {
		began := time.Now()
		alerts, err := e.evaluate(ctx, r)

		shouldRetry := isTemporary(err) && serve.Now(e.node).Sub(time.UnixMilli(e.tick)) < retryTimeout
		if shouldRetry || ctx.Err() != nil {
			return nil, errors.Join(err, ctx.Err())
		}

		outcome := Outcome{Seconds: time.Since(began).Round(time.Millisecond).Seconds()}
		label := "ok"
		if err != nil {
			outcome.Error = fmt.Sprintf("%.300v", err)
			label = "failed"
		}

		e.evaluations.WithLabelValues(label).Inc()
		next.Outcomes[r.Key], next.Alerts = outcome, append(next.Alerts, alerts...)
	}

	// Resolve the firing alerts of removed rules, and carry over resolved alerts, which may not have been delivered yet.
	for _, a := range e.prevState.Alerts {
		_, hasRule := next.Outcomes[a.Rule]
		if !hasRule && a.ResolvedAt == 0 && a.FiredAt != 0 {
			a.ResolvedAt = e.tick
			next.Alerts = append(next.Alerts, a)
		} else if a.ResolvedAt != 0 {
			next.Alerts = append(next.Alerts, a)
		}
	}

	// Write stale markers for the series of removed rules.
	for _, key := range slices.Sorted(maps.Keys(e.written)) {
		if _, hasRule := next.Outcomes[key]; hasRule {
			continue
		}
		if d, _ := e.Databases.Cached(e.database.Name); bytes.Equal(d.ID, e.database.ID) {
			_ = e.write(ctx, key, nil) // on failure, the series go stale after the 5-minute lookback
		}
		delete(e.written, key)
	}

	return next, nil
}

// isTemporary reports whether repeating a tick may help. A full database or disk is not temporary: it stays full until an operator acts
// or samples expire, and retrying would delay the alerts of the whole rule group.
func isTemporary(err error) bool {
	if err == nil || errors.As(err, new(quota.ExceededError)) {
		return false
	}
	kind := serve.KindOf(err)
	return kind != serve.Invalid && kind != serve.DiskFull
}

// at returns the timestamp for the evaluation's queries and samples: the tick minus the group's query offset.
func (e *evaluation) at() time.Time { return time.UnixMilli(e.tick).Add(-e.group.Offset) }

func (e *evaluation) instant(ctx context.Context, expr string) (promql.Vector, error) {
	r, err := e.engine.Run(ctx, query.Request{Database: e.database, Expr: expr, End: e.at()})
	switch v := r.Value.(type) {
	case promql.Vector:
		return v, err
	case promql.Scalar:
		return promql.Vector{{F: v.V}}, err
	}

	if err == nil {
		err = serve.Invalidf("the result is a %s, not an instant vector or a scalar", r.Value.Type())
	}
	return nil, err
}

// evaluate returns the alerts of a rule. If the query fails, the alerts are unchanged.
func (e *evaluation) evaluate(ctx context.Context, r *Rule) ([]Alert, error) {
	active := e.prevState.Active(r)
	results, err := e.instant(ctx, r.Expr)
	switch {
	case err != nil:
		return active, err
	case e.group.Limit > 0 && len(results) > e.group.Limit:
		return active, serve.Invalidf("the result has %d series, and the limit of the group is %d", len(results), e.group.Limit)
	case r.Record != "":
		return nil, e.record(ctx, r, results)
	}

	found, truncatedErr := e.alertsFor(ctx, r, results)
	if err := checkDistinct(found, func(a Alert) labels.Labels { return a.Labels }); err != nil {
		return active, err
	}
	if truncatedErr != nil {
		found = mergeTruncated(active, found)
	}

	alerts := advance(r, active, found, e.tick)
	var alertSamples promql.Vector
	for _, a := range alerts {
		if a.ResolvedAt == 0 {
			all := labels.NewBuilder(a.Labels).Set(model.MetricNameLabel, alertsMetric).Set(stateLabel, a.State())
			alertSamples = append(alertSamples, promql.Sample{Metric: all.Labels(), F: 1})
		}
	}

	// Return the alerts even if the write fails, so that they still fire while samples cannot be stored.
	if err := e.write(ctx, r.Key, alertSamples); err != nil {
		return alerts, serve.Invalidf("cannot store %s: %v", alertsMetric, err)
	}
	return alerts, truncatedErr
}

func checkDistinct[T any](list []T, labelsOf func(T) labels.Labels) error {
	seen := make(map[string]bool, len(list))
	for _, one := range list {
		text := labelsOf(one).String()
		if seen[text] {
			return serve.Invalidf("two results have the same labels once the rule has set its own: %.200s", text)
		}
		seen[text] = true
	}
	return nil
}

// alertsFor builds an alert for each result. If it hits a count, size or time limit, it returns the alerts so far and an error.
func (e *evaluation) alertsFor(ctx context.Context, r *Rule, results promql.Vector) (found []Alert, _ error) {
	ctx, cancel := context.WithTimeout(ctx, query.MaxDuration)
	defer cancel()

	slices.SortFunc(results, func(a, b promql.Sample) int { return labels.Compare(a.Metric, b.Metric) })
	byteLimit := max(maxAlertBytes, e.alertBytes+minRuleAlertBytes)
	for _, s := range results[:min(len(results), maxAlerts)] {
		a := e.alertFor(ctx, r, s)
		if e.alertBytes += a.size(); e.alertBytes > byteLimit || ctx.Err() != nil {
			break
		}
		found = append(found, a)
	}

	if len(found) < len(results) {
		return found, serve.Invalidf("only %d of %d alerts fit into the limits of size and time, and none is resolved meanwhile: aggregate them", len(found), len(results))
	}
	return found, nil
}

// alertFor builds the alert for one result by expanding the rule's templates. The alert is incomplete if ctx is canceled.
func (e *evaluation) alertFor(ctx context.Context, r *Rule, s promql.Sample) Alert {
	select {
	case e.pool.expanding <- struct{}{}:
		defer func() { <-e.pool.expanding }()
	case <-ctx.Done():
		return Alert{}
	}

	x := &expander{ctx: ctx, data: template.AlertTemplateData(s.Metric.Map(), nil, e.externalURL.String(), s), at: e.at(), externalURL: e.externalURL, run: e.instant}
	all := labels.NewBuilder(s.Metric).Del(model.MetricNameLabel)
	for _, name := range slices.Sorted(maps.Keys(r.Labels)) {
		all.Set(name, x.expand(r.Labels[name]))
	}

	a := Alert{Labels: all.Set(model.AlertNameLabel, r.Alert).Labels(), Annotations: make(map[string]string), Value: strconv.FormatFloat(s.F, 'e', -1, 64)}
	for _, name := range slices.Sorted(maps.Keys(r.Annotations)) {
		a.Annotations[name] = x.expand(r.Annotations[name])
	}
	return a
}

// record applies a recording rule's name and labels to its results, and stores them.
func (e *evaluation) record(ctx context.Context, r *Rule, results promql.Vector) error {
	const maxBytes = 64 << 20
	if len(results)*sizeOf(r.Labels) > maxBytes {
		return serve.Invalidf("the labels of the rule are too long for %d series", len(results))
	}

	for i, s := range results {
		all := labels.NewBuilder(s.Metric).Set(model.MetricNameLabel, r.Record)
		for name, value := range r.Labels {
			all.Set(name, value)
		}
		results[i].Metric = all.Labels()
	}

	if err := checkDistinct(results, func(s promql.Sample) labels.Labels { return s.Metric }); err != nil {
		return err
	}
	return e.write(ctx, r.Key, results)
}

// write stores the results of a rule, and a stale marker for each series that has disappeared since the previous evaluation.
func (e *evaluation) write(ctx context.Context, key string, results promql.Vector) error {
	if len(results)+len(e.written[key]) == 0 {
		return nil
	}

	b := ingest.NewBatch(serve.Now(e.node), store.Unmetered)
	at := e.at().UnixMilli()

	written := make([]labels.Labels, len(results))
	present := make(map[uint64]bool, len(results))
	for i, s := range results {
		b.StartSeriesFromLabels(s.Metric)
		b.Add(sample.Sample{T: at, F: s.F, H: s.H})
		written[i], present[s.Metric.Hash()] = s.Metric, true
	}

	for _, old := range e.written[key] {
		if !present[old.Hash()] {
			b.StartSeriesFromLabels(old)
			b.Add(sample.StaleMarker(at))
		}
	}

	if b.Err() != nil {
		return serve.Invalidf("the result has too many series")
	}
	if err := e.Writer.Write(ctx, e.database, b); err != nil {
		return err
	}

	e.written[key] = written
	return b.RejectionError()
}
