// Package metrics is the console's section for time series.
package metrics

import (
	"cmp"
	"embed"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics"
)

//go:embed *.html
var templates embed.FS

// maxLines limits the series in a chart, because more lines are hard to tell apart.
const pageSize, maxLines, maxDatabases = 50, 6, 200

// Section returns the console section for time series.
func Section() page.Section {
	return page.Section{
		Title: "Metrics", Area: metrics.Area, Templates: templates, Search: search,
		Funcs: map[string]any{"seriesName": protocol.Name, "selector": selector},
		Views: []page.View{
			{Path: "metric-query", Title: "Query", Template: "metric-query", Tab: true, Load: showQuery},
			{Path: "metric-alerts", Title: "Alerts", Template: "metric-alerts", Tab: true, Live: page.EverySecond, Load: showAlerts},
			graph.TrafficView("metric-traffic", "metric-traffic",
				graph.Chart{Title: "Samples per second", Query: &graph.Query{Metric: "holdfast_metrics_samples_total", By: "outcome"}},
				graph.Chart{Title: "Rule evaluations per second", Query: &graph.Query{Metric: "holdfast_metrics_rule_evaluations_total", By: "outcome"}},
				graph.Chart{Title: "Bytes of new segments per second", Query: &graph.Query{Metric: "holdfast_metrics_written_bytes_total", By: "cause"}},
			),
		},
	}
}

func api(r *page.Request) pb.MetricsClient { return pb.NewMetricsClient(r.Conn) }

// selector returns the PromQL selector for a metric name.
func selector(metric string) string { return protocol.Name(map[string]string{"__name__": metric}) }

// search finds metrics by prefix in the database that the query page selects by default.
func search(r *page.Request, text string) (hits []page.Hit, _ error) {
	const maxHits = 5
	selected, err := selectDatabase(r)
	if err != nil || selected.Database == "" {
		return nil, err
	}

	found, err := api(r).ListMetrics(r.Context(), &pb.ListMetricsRequest{Database: selected.Database, Prefix: text, PageSize: maxHits})
	for _, m := range found.GetMetrics() {
		hits = append(hits, page.Hit{Kind: "Metric", Title: m.Name, URL: page.URL("metric-query", "database", selected.Database, "expr", selector(m.Name))})
	}
	return hits, page.IgnoreNotFound(err)
}

// databaseChoice holds the databases that the viewer may read, and the selected database, which is empty if there are none.
type databaseChoice struct {
	Databases []string
	Database  string
}

// selectDatabase selects the database in the "database" parameter, or else the default database, or else the first one.
func selectDatabase(r *page.Request) (databaseChoice, error) {
	found, err := page.Load(r, api(r).ListDatabases, &pb.ListMetricDatabasesRequest{PageSize: maxDatabases})
	c := databaseChoice{found.GetDatabases(), r.Get("database")}
	switch {
	case c.Database != "" && !slices.Contains(c.Databases, c.Database):
		c.Databases = append(c.Databases, c.Database)
	case c.Database == "" && slices.Contains(c.Databases, pb.DefaultDatabase):
		c.Database = pb.DefaultDatabase
	case c.Database == "" && len(c.Databases) > 0:
		c.Database = c.Databases[0]
	}
	return c, err
}

// queryView is the data of the query page.
type queryView struct {
	databaseChoice
	Ranges []string
	Range  string
	// Metrics and Usage are set only if no query has been entered.
	Metrics *pb.MetricList
	Usage   *pb.MetricUsage
	// Problem is the query's error. The page keeps the form so that the user can correct the query.
	Problem string
	Notes   []string
	Chart   *chart.Lines
	// Rows holds the first pageSize series, and Count is the total number of series.
	Rows  []row
	Count int
}

type row struct {
	Name string
	Last float64
	At   *timestamppb.Timestamp
}

func showQuery(r *page.Request) (_ any, err error) {
	v := &queryView{Ranges: []string{"15m", "1h", "6h", "24h", "7d", "90d", "730d"}, Range: cmp.Or(r.Get("range"), "1h")}
	if v.databaseChoice, err = selectDatabase(r); err != nil || v.Database == "" {
		return v, err
	}

	if r.Get("expr") == "" {
		r.Go("the usage", page.IntoIfFound(&v.Usage, api(r).GetUsage, &pb.MetricDatabaseRequest{Database: v.Database}))
		v.Metrics, err = page.Load(r, api(r).ListMetrics, &pb.ListMetricsRequest{Database: v.Database, PageSize: pageSize, PageToken: r.Get("cursor")})
		return v, err
	}

	if !slices.Contains(v.Ranges, v.Range) {
		return nil, page.Invalidf("range must be one of %v", v.Ranges)
	}
	if err := v.runQuery(r); err != nil {
		v.Problem = page.Message(err)
	}
	return v, nil
}

func (v *queryView) runQuery(r *page.Request) error {
	length, err := page.ParseDuration(v.Range)
	if err != nil {
		return err
	}

	// Make the last query step fall on the current time, so that the chart includes the newest sample.
	end := r.Now.Truncate(time.Millisecond)
	step := protocol.Step(r.Now.Add(-length), r.Now, 0)
	start := end.Add(-length.Truncate(step))
	req := &pb.MetricQuery{
		Database: v.Database, Query: r.Get("expr"), Start: timestamppb.New(start), End: timestamppb.New(end), StepSeconds: step.Seconds(), PageSize: pageSize,
	}
	result, err := api(r).Query(r.Context(), req) // a query may exceed the timeout of page.Load
	if err != nil {
		return err
	}

	v.Count, v.Notes, v.Chart = int(result.SeriesCount), protocol.Notes(result), &chart.Lines{Title: "The last " + v.Range}
	for _, s := range result.Series {
		last := len(s.Values) - 1
		if last < 0 {
			continue
		}

		v.Rows = append(v.Rows, row{protocol.Name(s.Labels), s.Values[last], timestamppb.New(time.UnixMilli(s.Times[last]))})
		if len(v.Rows) <= maxLines {
			v.Chart.Series = append(v.Chart.Series, chart.Series{Name: protocol.Name(s.Labels), Points: points(s, start, end, step)})
		}
	}

	return nil
}

// points returns one chart point per step from start to end, with NaN where the series has no value.
func points(s *pb.MetricSeries, start, end time.Time, step time.Duration) (all []chart.Point) {
	for at := start; !at.After(end); at = at.Add(step) {
		p := chart.Point{At: at, Value: math.NaN()}
		if i, found := slices.BinarySearch(s.Times, at.UnixMilli()); found {
			p.Value = s.Values[i]
		}
		all = append(all, p)
	}
	return all
}

func showAlerts(r *page.Request) (_ any, err error) {
	const maxAlerts = 10 // per rule
	v := &struct {
		databaseChoice
		Rules []*pb.MetricRuleState
	}{}
	if v.databaseChoice, err = selectDatabase(r); err != nil || v.Database == "" {
		return v, err
	}

	found, err := page.Load(r, api(r).ListAlerts, &pb.MetricDatabaseRequest{Database: v.Database})
	v.Rules = found.GetRules()
	urgency := []string{pb.Firing, pb.Pending, pb.Inactive, pb.Recording}
	slices.SortStableFunc(v.Rules, func(a, b *pb.MetricRuleState) int {
		return slices.Index(urgency, a.State) - slices.Index(urgency, b.State)
	})

	for _, rule := range v.Rules {
		rule.Alerts = rule.Alerts[:min(len(rule.Alerts), maxAlerts)]
	}
	return v, err
}
