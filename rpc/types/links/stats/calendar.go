package stats

import (
	"cmp"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // for machines without a time zone database

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// calendar is the time range of a request and its division into intervals.
type calendar struct {
	from, to time.Time // to is exclusive
	allTime  bool      // the request has neither from nor to
	interval string    // hour, day or month
	zone     *time.Location
}

// calendarOf validates the range, interval and time zone of a request.
func calendarOf(req *pb.StatsRequest) (c calendar, err error) {
	c = calendar{from: timeOf(0), to: time.UnixMilli(serve.MaxTimestampMillis + 1), allTime: req.From+req.To == "", interval: cmp.Or(req.Interval, "day")}
	if !slices.Contains([]string{"hour", "day", "month"}, c.interval) {
		return c, serve.Invalidf("interval %.64q: use hour, day or month", req.Interval)
	}

	name := cmp.Or(req.TimeZone, "UTC")

	// Local and localtime are the zone of the machine, which can differ between nodes.
	if c.zone, err = time.LoadLocation(name); err != nil || c.zone == time.Local || name[0] < 'A' || name[0] > 'Z' {
		return c, serve.Invalidf("time_zone %.64q: use a name such as Europe/Zurich", name)
	}

	err = cmp.Or(c.parse(&c.from, "from", req.From, 0), c.parse(&c.to, "to", req.To, 1))
	if err == nil && !c.from.Before(c.to) {
		err = serve.Invalidf("the range is empty: from must be before to")
	}
	return c, err
}

// parse parses text, the value of the named field, into t. It does nothing if text is empty. A date without a time means the start of
// the day addDays later; pass 1 to make an end date inclusive.
func (c calendar) parse(t *time.Time, name, text string, addDays int) error {
	if text == "" {
		return nil
	}

	if date, err := time.Parse(time.DateOnly, text); err == nil {
		*t = c.startOfDay(date.AddDate(0, 0, addDays).Date())
		return nil
	}

	parsed, err := time.Parse(time.RFC3339, strings.Replace(text, " ", "+", 1)) // URL query decoding turns + into a space
	if err != nil {
		return serve.Invalidf("%s %.64q: use a date such as 2026-03-01, or a time such as 2026-03-01T12:00:00Z", name, text)
	}

	*t = parsed
	return nil
}

// startOfDay returns the first instant of a day in c.zone, allowing for daylight saving changes at midnight.
func (c calendar) startOfDay(year int, month time.Month, day int) time.Time {
	t := time.Date(year, month, day, 0, 0, 0, 0, c.zone)
	if t.Hour() == 23 { // clocks skip midnight
		_, t = t.ZoneBounds()
	} else if earlier := t.Add(-time.Hour); earlier.Day() == day { // clocks repeat midnight
		t = earlier
	}
	return t
}

// start returns the start of the interval that contains t. Hourly intervals are aligned to UTC, because clicks are stored by UTC hour.
func (c calendar) start(t time.Time) time.Time {
	year, month, day := t.In(c.zone).Date()
	switch c.interval {
	case "hour":
		return t.Truncate(time.Hour)
	case "month":
		day = 1
	}
	return c.startOfDay(year, month, day)
}

// intervalOf returns the start of the reporting interval in which a stored period is counted. exact reports whether the period lies
// entirely within both that interval and the requested range.
func (c calendar) intervalOf(p *pb.Period) (start time.Time, exact bool) {
	first := timeOf(p.FirstHour)
	last := timeOf(p.FirstHour + p.Hours).Add(-1)
	exact = c.start(first).Equal(c.start(last)) && !first.Before(c.from) && last.Before(c.to)
	if c.interval == "hour" {
		return first, exact
	}

	// A period that straddles two intervals is counted in the one that contains its midpoint. The midpoint is first clamped to the
	// requested range.
	middle := first.Add(last.Sub(first) / 2)
	if middle.Before(c.from) {
		middle = c.from
	} else if !middle.Before(c.to) {
		middle = c.to.Add(-1)
	}
	return c.start(middle), exact
}

// query returns the shard query for the range. It asks for hourly periods unless whole UTC days are enough.
func (c calendar) query(link *pb.Ref) *pb.PeriodsQuery {
	req := &pb.PeriodsQuery{Ref: link, FromHour: hourOf(c.from), ToHour: hourOf(c.to.Add(time.Hour - 1)), AllTime: c.allTime}
	req.Hourly = c.interval == "hour" || c.zone != time.UTC || req.FromHour%24 != 0 || req.ToHour%24 != 0
	return req
}

func (c calendar) format(t time.Time) string { return t.In(c.zone).Format(time.RFC3339) }

func timeOf(hour uint32) time.Time { return time.Unix(int64(hour)*3600, 0) }
func hourOf(t time.Time) uint32    { return uint32(max(t.Unix(), 0) / 3600) }
