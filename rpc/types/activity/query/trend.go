package query

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // for machines without zone files

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// trend counts events, people and sessions by interval and group. It keeps an eventRecord for each event of a partition:
//   - owner is the device.
//   - first is the index of the event's result row, or none if the event does not match the query.
//   - second is the person.
type trend struct {
	people    *people
	selected  condition
	intervals intervals
	groups    grouping
	sum       *field
	from      *timestamppb.Timestamp

	records   recordList
	rowByCell map[cell]int32
	rows      []trendRow
	rowBytes  int
	rowPeople pairs
	sessions  int // number of sessions seen so far, which also identifies the current one
}

type cell struct {
	start int64
	group int32
}

type trendRow struct {
	cell
	events, sessions uint32
	sum              float64
	// The session and the person that were most recently counted in this row.
	session int
	person  int32
}

// rowCost is the approximate size in bytes of a result row, excluding its strings.
const rowCost = 50

func planTrend(p *planner, req *pb.ActivityQuestion) analysis {
	t := &trend{
		people: p.people, selected: p.condition(req.Event, nil), intervals: p.intervals(req), groups: p.grouping(req.GroupBy),
		from: req.From, rowByCell: make(map[cell]int32),
	}

	if req.Sum != "" {
		t.sum = new(p.field("sum", propertyPrefix+strings.TrimPrefix(req.Sum, propertyPrefix)))
	}
	return t
}

func (t *trend) add(e *event.Event, matches bool) {
	m := eventRecord{time: e.Time, owner: t.people.deviceOf(e), first: none}
	if matches && t.selected.matches(e) {
		m.first = t.rowOf(cell{t.intervals.startOf(e.Time), t.groups.groupOf(e)})
		m.second = t.people.of(e)
		row := &t.rows[m.first]
		row.events++

		if t.sum != nil {
			text, _ := t.sum.value(e)
			if number, ok := parseNumber(text); ok {
				row.sum = min(max(row.sum+number, -math.MaxFloat64), math.MaxFloat64) // JSON has no infinity
			}
		}
	}

	t.records.add(m)
}

func (t *trend) rowOf(c cell) int32 {
	number, known := t.rowByCell[c]
	if !known {
		number = int32(len(t.rows))
		t.rowByCell[c], t.rows = number, append(t.rows, trendRow{cell: c, person: none})
		t.rowBytes += rowCost + len(t.groups.texts[c.group])
	}
	return number
}

func (t *trend) endPartition() {
	for ownerRecords := range t.records.byOwner(len(t.people.devices.texts)) {
		for session := range splitAtGaps(ownerRecords, sessionGapMillis) {
			t.sessions++
			for _, m := range session {
				if m.first != none {
					t.count(m.first, m.second)
				}
			}
		}
	}
}

// count adds the current session and the given person to the result row with the given number.
func (t *trend) count(number, person int32) {
	row := &t.rows[number]
	if row.session != t.sessions {
		row.session = t.sessions
		row.sessions++
	}

	if row.person != person { // avoids most duplicates
		row.person = person
		t.rowPeople.add(number, person)
	}
}

func (t *trend) size() (int, error) {
	if len(t.rows) > maxRows || t.rowBytes > serve.MaxPageBytes {
		return 0, errTooLong
	}
	return t.records.size() + t.rowPeople.size(), nil
}

func (t *trend) result(_ context.Context, into *pb.ActivityAnswer) error {
	people := t.rowPeople.count(len(t.rows))
	for i, row := range t.rows {
		shown := &pb.ActivityTrendRow{
			Time: event.Timestamp(row.start), Group: t.groups.texts[row.group], Events: row.events, People: people[i], Sessions: row.sessions, Sum: row.sum,
		}
		if t.intervals.length == 0 {
			shown.Time = t.from
		}
		into.Trend = append(into.Trend, shown)
	}

	slices.SortFunc(into.Trend, func(a, b *pb.ActivityTrendRow) int {
		return cmp.Or(a.Time.AsTime().Compare(b.Time.AsTime()), strings.Compare(a.Group, b.Group))
	})
	return nil
}

// Lengths in milliseconds.
const (
	minute = 60 * 1000
	hour   = 60 * minute
	day    = 24 * hour
)

// intervals divides time into intervals by the wall clock of a time zone.
type intervals struct {
	// length is in milliseconds on the wall clock, or 0 for one interval.
	length int64
	zone   *time.Location
	// midnights caches the start time of each local day, keyed by its day number (wallClock / day).
	midnights map[int64]int64
}

func (p *planner) intervals(req *pb.ActivityQuestion) intervals {
	length, known := map[string]int64{"": 0, "all": 0, "minute": minute, "hour": hour, "day": day}[req.Interval]
	if !known {
		p.Failf("interval %.64q: use minute, hour, day or all", req.Interval)
	}

	zone, err := time.LoadLocation(p.Text("zone", req.Zone))
	if err != nil || req.Zone == "Local" || strings.HasSuffix(req.Zone, "localtime") { // nodes can differ in their local zone
		p.Failf("zone %.64q: use a name such as Europe/Berlin", req.Zone)
	}
	return intervals{length, zone, make(map[int64]int64)}
}

func (in *intervals) wallClock(at int64) int64 {
	_, offset := time.UnixMilli(at).In(in.zone).Zone()
	return at + int64(offset)*1000 + day // the extra day keeps it positive
}

// startOf returns the start of the interval that contains at. An hour that repeats at the end of daylight saving time forms two
// intervals.
func (in *intervals) startOf(at int64) int64 {
	if in.length == 0 {
		return 0
	}

	wall := in.wallClock(at)
	if in.length < day {
		return at - wall%in.length
	}

	start, known := in.midnights[wall/day]
	if !known {
		// Search for the day's first minute, because the UTC offset may have changed since midnight, or midnight may not exist.
		start = at - at%minute - day - 2*hour
		for in.wallClock(start)/day < wall/day {
			start += minute
		}
		in.midnights[wall/day] = start
	}

	return start
}
