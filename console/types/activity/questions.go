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
	// maxGroups is the number of lines that a reader can tell apart.
	maxGroups = 6
	// A trend with more than maxDrawnGroups has only bars for them.
	maxDrawnGroups, maxBars = 50, 20
	// maxPoints keeps a single old event from making the page huge.
	maxPoints = 1000
)

const day = 24 * time.Hour

// period is a choice in the forms.
type period struct {
	Value, Title string
	// length is 0 for all time.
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

// view is the data of a page with a question.
type view struct {
	Periods []period
	Period  period
	// Problem says why the question has no answer. The page keeps its form, so that the user can correct it.
	Problem string
	Lines   []chart.Lines
	Bars    []chart.Bars
}

// newQuestion reads the fields that all forms have.
func newQuestion(r *page.Request, kind string) (*view, *pb.ActivityQuestion) {
	v := &view{Periods: periods()}
	v.Period = v.Periods[max(slices.IndexFunc(v.Periods, func(p period) bool { return p.Value == r.Get("range") }), 0)]
	q := &pb.ActivityQuestion{Project: r.Text("project"), Kind: kind, GroupBy: r.Get("group"), IncludeBots: r.Get("bots") != ""}
	if v.Period.length > 0 {
		q.From = timestamppb.New(r.Now.Add(-v.Period.length).Truncate(v.Period.step))
	}

	if where := r.Get("where"); where != "" {
		var err error
		q.Filters, err = protocol.ParseFilters(strings.Split(where, ";"))
		v.note(err)
	}

	isAboutBots := slices.ContainsFunc(q.Filters, func(f *pb.ActivityFilter) bool { return f.Field == "bot" })
	q.IncludeBots = q.IncludeBots || isAboutBots || q.GroupBy == "bot"
	return v, q
}

func (v *view) note(err error) {
	if err != nil && v.Problem == "" {
		v.Problem = page.Message(err)
	}
}

// ask returns nil, and no error, if the user must correct the question.
func (v *view) ask(r *page.Request, q *pb.ActivityQuestion) (*pb.ActivityAnswer, error) {
	if _, err := page.Load(r, api(r).GetProject, &pb.ActivityRequest{Project: q.Project}); err != nil || v.Problem != "" {
		return nil, err
	}

	// A question may take longer than the patience of page.Load.
	answer, err := api(r).Query(r.Context(), q)
	v.note(err)
	return answer, nil
}

func showTrend(r *page.Request) (any, error) {
	r.Title = "Trend of " + r.Text("project")
	v, q := newQuestion(r, pb.Trend)
	q.Event = r.Get("event")
	groups, err := v.largestGroups(r, q)
	if err != nil || v.Problem != "" {
		return v, err
	}

	if len(groups) > maxDrawnGroups { // their rows for each interval would be too many
		q.GroupBy = ""
		groups = []string{""}
	}

	q.Interval = v.Period.interval
	answer, err := v.ask(r, q)
	if answer == nil {
		return v, err
	}
	if len(answer.Trend) == 0 {
		groups = nil
	}

	for _, measure := range []struct {
		title string
		of    func(*pb.ActivityTrendRow) uint32
	}{{"Events", (*pb.ActivityTrendRow).GetEvents}, {"People", (*pb.ActivityTrendRow).GetPeople}, {"Sessions", (*pb.ActivityTrendRow).GetSessions}} {
		lines := chart.Lines{Title: measure.title + " by " + q.Interval}
		for _, group := range groups[:min(len(groups), maxGroups)] {
			lines.Series = append(lines.Series, chart.Series{Name: groupName(q, group), Points: v.points(r.Now, q, answer.Trend, group, measure.of)})
		}
		v.Lines = append(v.Lines, lines)
	}

	return v, nil
}

// largestGroups returns the groups of a trend by their number of events, and draws these as bars.
func (v *view) largestGroups(r *page.Request, q *pb.ActivityQuestion) (groups []string, _ error) {
	if q.GroupBy == "" {
		return []string{""}, nil
	}

	totals, err := v.ask(r, q)
	rows := totals.GetTrend()
	slices.SortStableFunc(rows, func(a, b *pb.ActivityTrendRow) int { return cmp.Compare(b.Events, a.Events) })

	bars := chart.Bars{Title: "Events by " + q.GroupBy}
	for i, row := range rows {
		if groups = append(groups, row.Group); i < maxBars {
			bars.Bars = append(bars.Bars, chart.Bar{Label: groupName(q, row.Group), Value: float64(row.Events)})
		}
	}

	v.Bars = append(v.Bars, bars)
	return groups, err
}

func groupName(q *pb.ActivityQuestion, group string) string {
	if q.GroupBy == "" {
		return "all"
	}
	return cmp.Or(group, "unknown")
}

// points has 0 for the intervals that the answer leaves out.
func (v *view) points(now time.Time, q *pb.ActivityQuestion, rows []*pb.ActivityTrendRow, group string, of func(*pb.ActivityTrendRow) uint32) (points []chart.Point) {
	values := make(map[int64]uint32)
	for _, row := range rows {
		if row.Group == group {
			values[row.Time.Seconds] = of(row)
		}
	}

	first := rows[0].Time.AsTime()
	last := rows[len(rows)-1].Time.AsTime()
	if q.From != nil {
		first = q.From.AsTime()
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
	v, q := newQuestion(r, pb.Funnel)
	window, err := page.ParseDuration(cmp.Or(r.Get("window"), "24h"))
	v.note(err)

	if q.WindowSeconds = window.Seconds(); window <= 0 {
		v.note(page.Invalidf("the window must be longer than 0"))
	}

	var names []string
	for line := range strings.Lines(cmp.Or(r.Get("steps"), "page\nidentify")) {
		if line = strings.TrimSpace(line); line != "" {
			step, err := protocol.ParseStep(line)
			v.note(err)
			names, q.Steps = append(names, line), append(q.Steps, step)
		}
	}

	answer, err := v.ask(r, q)
	if answer == nil {
		return v, err
	}

	slices.SortStableFunc(answer.Funnel, func(a, b *pb.ActivityFunnelRow) int { return cmp.Compare(b.People[0], a.People[0]) })
	for _, row := range answer.Funnel[:min(len(answer.Funnel), maxGroups)] {
		first := float64(max(row.People[0], 1))
		bars := chart.Bars{Title: "People: " + groupName(q, row.Group), Format: func(people float64) string {
			return page.Number(people) + " (" + page.Percent(people/first) + ")"
		}}

		for i, people := range row.People {
			bars.Bars = append(bars.Bars, chart.Bar{Label: fmt.Sprint(i+1, ". ", names[i]), Value: float64(people)})
		}
		v.Bars = append(v.Bars, bars)
	}

	return v, nil
}
