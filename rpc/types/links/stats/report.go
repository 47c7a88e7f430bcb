package stats

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/spreadsheet"
)

const (
	maxValues = 10_000 // caps the cardinality of each breakdown in a response

	unknownValue = "unknown"
	otherValue   = "other"
)

// report aggregates a link's stored periods (click totals for an hour or longer) into a response. Add the oldest period first.
type report struct {
	calendar
	excludeBots bool

	resp          *pb.StatsResponse
	breakdowns    [links.Dimensions]map[string]uint32
	visitors      links.Registers
	point         *pb.StatsPoint // the last point of the series, not yet in resp
	pointVisitors links.Registers
}

func newReport(c calendar, excludeBots bool) *report {
	r := &report{calendar: c, excludeBots: excludeBots, resp: &pb.StatsResponse{Interval: c.interval, TimeZone: c.zone.String()}}
	for i := range r.breakdowns {
		r.breakdowns[i] = make(map[string]uint32)
	}
	return r
}

func (r *report) addPage(page *pb.Periods) {
	r.addTotals(page.AllTime)
	for _, p := range page.Periods {
		r.addToSeries(p)
		if !r.allTime {
			r.addTotals(p)
		}
	}
}

// tallies returns a period's tally for people and, unless the request excludes bots, its tally for bots.
func (r *report) tallies(p *pb.Period) (list []*pb.Tally) {
	if p.GetPeople() != nil {
		list = append(list, p.People)
	}
	if p.GetBots() != nil && !r.excludeBots {
		list = append(list, p.Bots)
	}
	return list
}

func (r *report) addTotals(p *pb.Period) {
	for _, t := range r.tallies(p) {
		r.resp.Clicks = links.SaturatingAdd(r.resp.Clicks, t.Clicks)
		if t == p.Bots {
			r.resp.BotClicks = links.SaturatingAdd(r.resp.BotClicks, t.Clicks)
		}

		r.visitors.Merge(t.Visitors)
		for i, b := range t.Breakdowns {
			for j, value := range b.Values {
				addValue(r.breakdowns[i], cmp.Or(value, unknownValue), b.Clicks[j])
			}
			if b.Other > 0 {
				addValue(r.breakdowns[i], otherValue, b.Other)
			}
		}
	}
}

func addValue(breakdown map[string]uint32, value string, clicks uint32) {
	if len(breakdown) >= maxValues && breakdown[value] == 0 {
		value = otherValue
	}
	breakdown[value] = links.SaturatingAdd(breakdown[value], clicks)
}

func (r *report) addToSeries(p *pb.Period) {
	start, exact := r.intervalOf(p)
	for _, t := range r.tallies(p) {
		if text := r.format(start); text != r.point.GetStart() {
			r.finishPoint()
			r.point = &pb.StatsPoint{Start: text}
		}
		r.point.Clicks = links.SaturatingAdd(r.point.Clicks, t.Clicks)
		r.pointVisitors.Merge(t.Visitors)
		r.resp.Approximate = r.resp.Approximate || !exact
	}
}

// finishPoint appends the current point, if there is one, to the series.
func (r *report) finishPoint() {
	if r.point != nil {
		r.point.UniqueVisitors = estimate(&r.pointVisitors, r.point.Clicks)
		r.resp.Series = append(r.resp.Series, r.point)
		clear(r.pointVisitors[:])
	}
}

func (r *report) finish() *pb.StatsResponse {
	r.finishPoint()
	resp := r.resp
	resp.UniqueVisitors = estimate(&r.visitors, resp.Clicks)
	resp.Countries = r.ranked(links.Country)
	resp.Devices = r.ranked(links.Device)
	resp.Browsers = r.ranked(links.Browser)
	resp.Systems = r.ranked(links.System)
	resp.Referrers = r.ranked(links.Referrer)
	resp.Languages = r.ranked(links.Language)
	return resp
}

// ranked returns the values of one breakdown, most clicks first.
func (r *report) ranked(dimension int) (list []*pb.StatsValue) {
	for value, clicks := range r.breakdowns[dimension] {
		list = append(list, &pb.StatsValue{Value: value, Clicks: clicks})
	}

	slices.SortFunc(list, func(a, b *pb.StatsValue) int {
		return cmp.Or(cmp.Compare(b.Clicks, a.Clicks), cmp.Compare(a.Value, b.Value))
	})
	return list
}

func csvOf(resp *pb.StatsResponse) []byte {
	accuracy := "exact"
	if resp.Approximate {
		accuracy = "approximate"
	}

	rows := [][]string{
		{"group", "value", "clicks", "unique_visitors"},
		{"total", accuracy, fmt.Sprint(resp.Clicks), fmt.Sprint(resp.UniqueVisitors)},
		{"bots", "", fmt.Sprint(resp.BotClicks), ""},
	}

	for _, p := range resp.Series {
		rows = append(rows, []string{resp.Interval, p.Start, fmt.Sprint(p.Clicks), fmt.Sprint(p.UniqueVisitors)})
	}

	for name, values := range resp.Breakdowns {
		for _, v := range values {
			rows = append(rows, []string{name, spreadsheet.Escape(v.Value), fmt.Sprint(v.Clicks), ""})
		}
	}

	var b bytes.Buffer
	_ = csv.NewWriter(&b).WriteAll(rows) // a buffer does not fail
	return b.Bytes()
}
