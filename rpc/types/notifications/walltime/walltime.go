// Package walltime converts wall-clock times in a user's time zone into instants.
//
// A wall-clock time that a daylight saving transition skips resolves to the instant of the transition. If a wall-clock time
// occurs twice, a schedule uses the first occurrence, and quiet hours end at the second. time.Date guarantees neither.
package walltime

import (
	"errors"
	"io/fs"
	"sync"
	"time"
	_ "time/tzdata" // embed the zone database, so that zones also load on hosts and containers without one
)

// Zones loads and caches time zones. The zero value is ready to use, and is safe for concurrent use.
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

// isZoneName reports whether name may be passed to time.LoadLocation. It excludes the names of the node's local zone, and non-canonical
// paths to a zone file.
func isZoneName(name string) bool {
	return name == "" || (name != "Local" && name != "localtime" && fs.ValidPath(name))
}

// LoadOrUTC returns the zone for a name that was validated when it was stored. It returns UTC if this node does not know the zone.
func (z *Zones) LoadOrUTC(name string) *time.Location {
	if zone, err := z.Load(name); err == nil {
		return zone
	}
	return time.UTC
}

// maxOffset exceeds the UTC offset of every time zone.
const maxOffset = 26 * time.Hour

// Instants returns the first and last instants at which a wall-clock time occurs in zone. wallClock is the wall-clock time, encoded
// as if it were in UTC.
func Instants(wallClock time.Time, zone *time.Location) (first, last time.Time) {
	// Each iteration examines one period with a constant UTC offset.
	for start := wallClock.Add(-maxOffset).In(zone); ; {
		_, offset := start.Zone()
		_, end := start.ZoneBounds()
		if !end.IsZero() && !end.After(start) { // on the last day of a leap year, ZoneBounds can return an end in the past
			end = start.Add(time.Hour)
		}

		instant := wallClock.Add(-time.Duration(offset) * time.Second)
		switch {
		case instant.Before(start) && first.IsZero(): // the transition at start skipped this wall-clock time
			return start.UTC(), start.UTC()
		case instant.Before(start):
			return first, last
		case end.IsZero() || instant.Before(end):
			if first.IsZero() {
				first = instant
			}
			last = instant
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

// AfterQuietHours returns the end of the quiet hours that contain now, or now if it is outside quiet hours. start and end must be
// valid for ParseClock, or empty.
func AfterQuietHours(now time.Time, zone *time.Location, start, end string) time.Time {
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
		begins, _ := Instants(midnight.Add(from), zone)
		_, ends := Instants(midnight.Add(until), zone)
		if !now.Before(begins) && now.Before(ends) {
			return ends
		}
	}

	return now
}
