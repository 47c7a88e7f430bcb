package activity

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/page"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/activity"
)

const (
	// maxGroups limits how many group-by values a page draws, because more lines are hard to tell apart.
	maxGroups = 6
	// A trend with more than maxGroupsForLines groups is drawn as one total line. Its bar chart shows the largest maxBars groups.
	maxGroupsForLines, maxBars = 50, 20
	// maxPoints limits the points per line. Without it, one very old event would make an all-time chart huge.
	maxPoints = 1000
)

const day = 24 * time.Hour

// period is a time range that the query forms offer.
type period struct {
	Value, Title string
	// length is the size of the range, or 0 for all time. step is the bucket size, and interval is the API's name for that size.
	length, step time.Duration
	interval     string
}

func periods() []period {
	return []period{
		{"", "7 days", 7 * day, time.Hour, "hour"},
		{"1h", "1 hour", time.Hour, time.Minute, "minute"},
		{"24h", "24 hours", day, time.Hour, "hour"},
		{"90d", "90 days", 90 * day, day, "day"},
		{"all", "All time", 0, day, "day"},
	}
}

// view is the data of a query page.
type view struct {
	Periods []period
	Period  period
	// Problem says why the query failed. The page keeps its form, so that the user can correct the query.
	Problem string
	Lines   []chart.Lines
	Bars    []chart.Bars
}

// newQuery builds a query from the fields that all forms share.
func newQuery(r *page.Request, kind string) (*view, *pb.ActivityQuestion) {
	v := &view{Periods: periods()}
	v.Period = v.Periods[max(slices.IndexFunc(v.Periods, func(p period) bool { return p.Value == r.Get("range") }), 0)]
	req := &pb.ActivityQuestion{Project: r.Text("project"), Kind: kind, GroupBy: r.Get("group"), IncludeBots: r.Get("bots") != ""}
	if v.Period.length > 0 {
		req.From = timestamppb.New(r.Now.Add(-v.Period.length).Truncate(v.Period.step))
	}

	if where := r.Get("where"); where != "" {
		var err error
		req.Filters, err = protocol.ParseFilters(strings.Split(where, ";"))
		v.recordProblem(err)
	}

	isAboutBots := slices.ContainsFunc(req.Filters, func(f *pb.ActivityFilter) bool { return f.Field == "bot" })
	req.IncludeBots = req.IncludeBots || isAboutBots || req.GroupBy == "bot"
	return v, req
}

// recordProblem stores err in v.Problem, unless err is nil or an earlier problem has been recorded.
func (v *view) recordProblem(err error) {
	if err != nil && v.Problem == "" {
		v.Problem = page.Message(err)
	}
}

// run runs a query. If the query is invalid or fails, it returns nil, nil, and v.Problem has the reason.
func (v *view) run(r *page.Request, req *pb.ActivityQuestion) (*pb.ActivityAnswer, error) {
	if _, err := page.Load(r, api(r).GetProject, &pb.ActivityRequest{Project: req.Project}); err != nil || v.Problem != "" {
		return nil, err
	}

	// Call the service directly, because a query may take longer than the timeout of page.Load.
	resp, err := api(r).Query(r.Context(), req)
	v.recordProblem(err)
	return resp, nil
}

func showTrend(r *page.Request) (any, error) {
	r.Title = "Trend of " + r.Text("project")
	v, req := newQuery(r, pb.Trend)
	req.Event = r.Get("event")
	groups, err := v.largestGroups(r, req)
	if err != nil || v.Problem != "" {
		return v, err
	}

	if len(groups) > maxGroupsForLines { // one row per group and interval would make the result too large
		req.GroupBy = ""
		groups = []string{""}
	}

	req.Interval = v.Period.interval
	resp, err := v.run(r, req)
	if resp == nil {
		return v, err
	}
	if len(resp.Trend) == 0 {
		groups = nil
	}

	for _, measure := range []struct {
		title string
		of    func(*pb.ActivityTrendRow) uint32
	}{{"Events", (*pb.ActivityTrendRow).GetEvents}, {"People", (*pb.ActivityTrendRow).GetPeople}, {"Sessions", (*pb.ActivityTrendRow).GetSessions}} {
		lines := chart.Lines{Title: measure.title + " by " + req.Interval}
		for _, group := range groups[:min(len(groups), maxGroups)] {
			lines.Series = append(lines.Series, chart.Series{Name: groupName(req, group), Points: v.points(r.Now, req, resp.Trend, group, measure.of)})
		}
		v.Lines = append(v.Lines, lines)
	}

	return v, nil
}

// largestGroups returns the groups of a trend, sorted by descending event count, and adds a bar chart of the counts to v.
func (v *view) largestGroups(r *page.Request, req *pb.ActivityQuestion) (groups []string, _ error) {
	if req.GroupBy == "" {
		return []string{""}, nil
	}

	totals, err := v.run(r, req)
	rows := totals.GetTrend()
	slices.SortStableFunc(rows, func(a, b *pb.ActivityTrendRow) int { return cmp.Compare(b.Events, a.Events) })

	bars := chart.Bars{Title: "Events by " + req.GroupBy}
	for i, row := range rows {
		if groups = append(groups, row.Group); i < maxBars {
			bars.Bars = append(bars.Bars, chart.Bar{Label: groupName(req, row.Group), Value: float64(row.Events)})
		}
	}

	v.Bars = append(v.Bars, bars)
	return groups, err
}

func groupName(req *pb.ActivityQuestion, group string) string {
	if req.GroupBy == "" {
		return "all"
	}
	return cmp.Or(group, "unknown")
}

// points returns the chart points of a group, filling in 0 for intervals that the result omits.
func (v *view) points(now time.Time, req *pb.ActivityQuestion, rows []*pb.ActivityTrendRow, group string, valueOf func(*pb.ActivityTrendRow) uint32) (points []chart.Point) {
	values := make(map[int64]uint32)
	for _, row := range rows {
		if row.Group == group {
			values[row.Time.Seconds] = valueOf(row)
		}
	}

	first := rows[0].Time.AsTime()
	last := rows[len(rows)-1].Time.AsTime()
	if req.From != nil {
		first = req.From.AsTime()
		last = now
	}

	if earliest := last.Truncate(v.Period.step).Add(-maxPoints * v.Period.step); first.Before(earliest) {
		first = earliest
	}

	for at := first; !at.After(last); at = at.Add(v.Period.step) {
		points = append(points, chart.Point{At: at, Value: float64(values[at.Unix()])})
	}
	return points
}

func showFunnel(r *page.Request) (any, error) {
	r.Title = "Funnel of " + r.Text("project")
	v, req := newQuery(r, pb.Funnel)
	window, err := page.ParseDuration(cmp.Or(r.Get("window"), "24h"))
	v.recordProblem(err)

	if req.WindowSeconds = window.Seconds(); window <= 0 {
		v.recordProblem(page.Invalidf("the window must be longer than 0"))
	}

	var names []string
	for line := range strings.Lines(cmp.Or(r.Get("steps"), "page\nidentify")) {
		if line = strings.TrimSpace(line); line != "" {
			step, err := protocol.ParseStep(line)
			v.recordProblem(err)
			names, req.Steps = append(names, line), append(req.Steps, step)
		}
	}

	resp, err := v.run(r, req)
	if resp == nil {
		return v, err
	}

	slices.SortStableFunc(resp.Funnel, func(a, b *pb.ActivityFunnelRow) int { return cmp.Compare(b.People[0], a.People[0]) })
	for _, row := range resp.Funnel[:min(len(resp.Funnel), maxGroups)] {
		first := float64(max(row.People[0], 1))
		bars := chart.Bars{Title: "People: " + groupName(req, row.Group), Format: func(people float64) string {
			return page.Number(people) + " (" + page.Percent(people/first) + ")"
		}}

		for i, people := range row.People {
			bars.Bars = append(bars.Bars, chart.Bar{Label: fmt.Sprint(i+1, ". ", names[i]), Value: float64(people)})
		}
		v.Bars = append(v.Bars, bars)
	}

	return v, nil
}
