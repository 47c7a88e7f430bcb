package policy

import (
	"fmt"
	"time"
	_ "time/tzdata" // for machines without a time zone database

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// Location returns the time zone of a policy's calendar, or nil for UTC.
func Location(p *catalog.Policy) (*time.Location, error) {
	if p.TimeZone == "" {
		return nil, nil
	}

	switch calendar, _ := limits.ParseCalendar(p.Calendar); calendar {
	case limits.Day, limits.Week, limits.Month, limits.Year:
	default:
		return nil, fmt.Errorf("time_zone is only for calendar day, week, month and year")
	}

	zone, err := time.LoadLocation(p.TimeZone)
	// Names that begin with a lower-case letter are special files in the time zone database, not zones. One of them, localtime, is
	// the machine's own time zone, which can differ between nodes.
	if err != nil || zone == time.Local || p.TimeZone[0] >= 'a' {
		return nil, fmt.Errorf("time_zone %q: use a name such as Europe/Zurich", p.TimeZone)
	}
	return zone, nil
}

// inZone converts the parameters of a calendar limit to limits.Zoned parameters, which describe the window containing now in the
// given time zone.
func inZone(p limits.Params, zone *time.Location, now fsm.Time) limits.Params {
	t := time.UnixMilli(int64(now)).In(zone)
	year, month, day := t.Date()
	var years, months, days int // the length of the window

	switch p.Calendar {
	case limits.Week:
		day -= (int(t.Weekday()) + 6) % 7 // to Monday
		days = 7
	case limits.Month:
		day = 1
		months = 1
	case limits.Year:
		month = time.January
		day = 1
		years = 1
	default:
		days = 1
	}

	// start returns the start of the n-th window after the current one.
	start := func(n int) int64 {
		return time.Date(year+n*years, month+time.Month(n*months), day+n*days, 0, 0, 0, 0, zone).UnixMilli()
	}

	// Clamp the length of a window. A change of UTC offset can make a leap year longer than MaxWindow, and a zone that moves across
	// the date line skips a day, whose length would be 0.
	length := func(from, to int64) fsm.Millis { return min(max(to-from, 1), limits.MaxWindow) }
	p.Calendar, p.Begin = limits.Zoned, fsm.Time(start(0))
	p.Window, p.Before = length(start(0), start(1)), length(start(-1), start(0))
	return p
}
