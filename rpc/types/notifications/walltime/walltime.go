// Package walltime turns readings of a user's clock into moments.
//
// A reading that a change of the clocks skips means the moment of that change. If the clocks show a reading twice, a schedule
// takes the first moment, and quiet hours end at the second. time.Date promises neither.
package walltime

import (
	"errors"
	"io/fs"
	"sync"
	"time"
	_ "time/tzdata" // so that all nodes know the same zones, also in a container without them
)

// Zones loads time zones and remembers them. Its zero value is ready to use, also concurrently.
type Zones struct{ loaded sync.Map }

// Load returns the zone with an IANA name, or UTC for "".
func (z *Zones) Load(name string) (*time.Location, error) {
	if zone, ok := z.loaded.Load(name); ok {
		return zone.(*time.Location), nil
	}
	if !isZoneName(name) {
		return nil, errors.New("not the name of a zone")
	}

	zone, err := time.LoadLocation(name)
	if err == nil {
		z.loaded.Store(name, zone)
	}
	return zone, err
}

// isZoneName refuses the node's own zone, and other spellings of the path of a zone's file.
func isZoneName(name string) bool {
	return name == "" || (name != "Local" && name != "localtime" && fs.ValidPath(name))
}

// Of returns the zone with a name that was valid when it was stored. If this node does not know it, it returns UTC.
func (z *Zones) Of(name string) *time.Location {
	if zone, err := z.Load(name); err == nil {
		return zone
	}
	return time.UTC
}

// maxOffset is more than the offset of any zone.
const maxOffset = 26 * time.Hour

// Moments returns the first and the last moment at which the clocks of a zone show a reading, which is given as a time in UTC.
func Moments(reading time.Time, zone *time.Location) (first, last time.Time) {
	// Each turn examines a period in which the offset is constant.
	for start := reading.Add(-maxOffset).In(zone); ; {
		_, offset := start.Zone()
		_, end := start.ZoneBounds()
		if !end.IsZero() && !end.After(start) { // ZoneBounds can end a leap year a day early
			end = start.Add(time.Hour)
		}

		moment := reading.Add(-time.Duration(offset) * time.Second)
		switch {
		case moment.Before(start) && first.IsZero(): // the change at start has skipped the reading
			return start.UTC(), start.UTC()
		case moment.Before(start):
			return first, last
		case end.IsZero() || moment.Before(end):
			if first.IsZero() {
				first = moment
			}
			last = moment
		}

		if end.IsZero() {
			return first, last
		}
		start = end
	}
}

// ParseClock returns the time since midnight for a text such as "22:00".
func ParseClock(text string) (time.Duration, error) {
	t, err := time.Parse("15:04", text)
	return time.Duration(t.Hour())*time.Hour + time.Duration(t.Minute())*time.Minute, err
}

// AfterQuiet returns the end of the quiet hours that include now, or else now. start and end are valid for ParseClock, or empty.
func AfterQuiet(now time.Time, zone *time.Location, start, end string) time.Time {
	if start == end {
		return now
	}

	from, _ := ParseClock(start)
	until, _ := ParseClock(end)
	const day = 24 * time.Hour
	if until < from {
		until += day
	}

	year, month, date := now.In(zone).Date()
	today := time.Date(year, month, date, 0, 0, 0, 0, time.UTC)
	for _, midnight := range []time.Time{today.Add(-day), today} {
		begins, _ := Moments(midnight.Add(from), zone)
		_, ends := Moments(midnight.Add(until), zone)
		if !now.Before(begins) && now.Before(ends) {
			return ends
		}
	}

	return now
}
