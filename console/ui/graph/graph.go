// Package graph draws the recent metrics of the cluster. A view calls Draw, and its template has {{.Data.Charts.HTML $}}.
package graph

import (
	"context"
	"html/template"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

const (
	// maxLines limits the series in a chart, because more lines are hard to tell apart.
	maxLines = 6
	// minPoints is the number of points that trim always keeps.
	minPoints = 12
)

// Query selects the series of a metric.
type Query = pb.MetricQuery

// Chart is a line chart of the maxLines series of a query that have the largest values. Draw ignores the query's Seconds and Limit.
type Chart struct {
	Title string
	// Format formats the values. It defaults to page.Short.
	Format func(float64) string
	Query  *Query
}

// Seconds formats a duration given in seconds. It can be used as Chart.Format.
func Seconds(v float64) string {
	if math.IsNaN(v) {
		return page.Short(v)
	}
	return page.Duration(time.Duration(v * float64(time.Second)))
}

// Bytes formats a size given in bytes. It can be used as Chart.Format.
func Bytes(v float64) string { return page.Bytes(v) }

// span is a time range that the viewer can select. Value is its "range" parameter.
type span struct {
	Value, Title string
	seconds      uint32
}

var spans = []span{{"", "15 min", 900}, {"1h", "1 hour", 3600}, {"6h", "6 hours", 6 * 3600}, {"24h", "24 hours", 24 * 3600}}

// Charts is the result of Draw. It is complete after Request.Wait.
type Charts struct {
	span  span
	drawn []template.HTML
}

// Draw loads charts in the background, for the period in the parameter "range". It omits metrics that the viewer may
// not see.
func Draw(r *page.Request, charts ...Chart) *Charts {
	c := &Charts{span: spans[max(slices.IndexFunc(spans, func(s span) bool { return s.Value == r.Get("range") }), 0)]}
	queries := make([]*Query, len(charts))
	for i, x := range charts {
		queries[i] = proto.CloneOf(x.Query) // requests may share their charts
		queries[i].Seconds = c.span.seconds
		queries[i].Limit = maxLines
	}

	r.Go("the charts", func(ctx context.Context) error {
		results, err := Load(ctx, r, queries...)
		trim(results)

		for i, result := range results {
			if !result.Hidden {
				c.drawn = append(c.drawn, charts[i].lines(result).HTML())
			}
		}
		return err
	})

	return c
}

// TrafficView returns a section's tab "Traffic", whose template gets the Charts as its data.
func TrafficView(path, templateName string, charts ...Chart) page.View {
	load := func(r *page.Request) (any, error) {
		drawn := Draw(r, charts...)
		return drawn, r.Wait()
	}
	return page.View{Path: path, Title: "Traffic", Template: templateName, Tab: true, Live: page.EverySecond, Shared: true, Load: load}
}

// trim drops the leading points at which no series has a value, so that the lines of a new cluster fill their charts.
func trim(results []*pb.MetricResult) {
	var all []*pb.MetricSeries
	for _, r := range results {
		all = append(all, r.Series...)
	}

	keep := minPoints
	for _, s := range all {
		if i := slices.IndexFunc(s.Values, func(v float64) bool { return !math.IsNaN(v) }); i >= 0 {
			keep = max(keep, len(s.Values)-i)
		}
	}

	for _, s := range all {
		s.Values = s.Values[max(len(s.Values)-keep, 0):]
	}
}

// Load returns a result for each query, and records the nodes that did not respond so that the page lists them.
func Load(ctx context.Context, r *page.Request, queries ...*Query) ([]*pb.MetricResult, error) {
	resp, err := pb.NewMonitorClient(r.Conn).QueryMetrics(ctx, &pb.QueryMetricsRequest{Queries: queries})
	r.AddUnresponsiveNodes(resp.GetSilent()...)
	return resp.GetResults(), err
}

func (c Chart) lines(r *pb.MetricResult) chart.Lines {
	lines := chart.Lines{Title: c.Title, Format: c.Format}
	if r.Incomplete {
		lines.Title += " (some series are left out)"
	}

	for _, s := range r.Series {
		points := make([]chart.Point, len(s.Values))
		for i, v := range s.Values {
			points[i] = chart.Point{At: time.Unix(int64(r.End)-int64(len(points)-1-i)*int64(r.Step), 0), Value: v}
		}
		lines.Series = append(lines.Series, chart.Series{Name: s.Name, Points: points})
	}

	slices.SortFunc(lines.Series, func(a, b chart.Series) int { return strings.Compare(a.Name, b.Name) }) // keeps colors stable across refreshes
	return lines
}

var layout = template.Must(template.New("").Parse(`{{if .Charts}}<nav class="choice" aria-label="Period of the charts">
{{- range .Spans}}<a href="{{$.Page.With "range" .Value}}"{{if eq .Value $.Current}} aria-current="true"{{end}}>{{.Title}}</a>{{end}}</nav>
<div class="columns">{{range .Charts}}{{.}}{{end}}</div>{{end}}`))

// HTML returns a row of links that select the time range, followed by the charts.
func (c *Charts) HTML(p *page.Page) (template.HTML, error) {
	var b strings.Builder
	err := layout.Execute(&b, map[string]any{"Page": p, "Spans": spans, "Current": c.span.Value, "Charts": c.drawn})
	return template.HTML(b.String()), err //nolint:gosec // the output of html/template
}
