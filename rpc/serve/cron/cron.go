// Package cron parses cron expressions and computes their next run time.
//
// Daylight saving time and other changes of a zone's UTC offset are handled as follows:
//   - If the clock jumps forward over scheduled times, they are merged into one run at the moment of the jump.
//   - If the clock falls back and a scheduled time occurs twice, only the first occurrence runs.
//   - An expression that allows all 24 hours runs in every elapsed hour, including a repeated one, and does not make up for
//     whole hours that are skipped.
package cron

import "time"

// Schedule is a parsed expression in a time zone. It is safe for concurrent use.
type Schedule struct {
	zone  *time.Location
	every time.Duration // if not 0, the other fields are unused

	minutes, hours, days, months, weekdays set
	eitherDay                              bool // a date needs to match only one of days and weekdays
}

// set has one bit for each value that a field allows.
type set uint64

const allHours set = 1<<24 - 1

func (s set) has(value int) bool { return s>>value&1 == 1 }

// maxOffsetChange exceeds the largest offset transition of any time zone.
const maxOffsetChange = 48 * time.Hour

// Next returns the first run time that is later than after, in the schedule's zone. One always exists, because Parse rejects
// expressions that never run. For @every, the result is after.Add(interval).
func (s *Schedule) Next(after time.Time) time.Time {
	after = after.In(s.zone)
	if s.every != 0 {
		return after.Add(s.every)
	}

	hourly := s.hours == allHours

	// Each iteration examines a period in which the zone's offset is constant. Wall-clock readings are represented as UTC times.
	start := after.Add(-maxOffsetChange)
	firstUnseen := start.UTC().Add(offsetAt(start)) // the earliest wall-clock reading that has not occurred yet
	for {
		offset := offsetAt(start)
		end := periodEnd(start)

		// If the period begins with a forward jump over a scheduled time, run at the moment of the jump.
		from := start.UTC().Add(offset)
		if gap := from.Sub(firstUnseen); gap > 0 && start.After(after) && (!hourly || gap%time.Hour != 0) && s.match(firstUnseen).Before(from) {
			return start
		}
		// After the clock falls back, skip the readings that have already occurred.
		if !hourly {
			from = later(from, firstUnseen)
		}

		run := s.match(later(from, after.UTC().Add(offset+time.Nanosecond))).Add(-offset)
		if end.IsZero() || run.Before(end) {
			return run.In(s.zone)
		}

		// If the run is far in the future, only offset changes close to it can affect it. Skip ahead to those, or the loop would
		// find the same run again in every period in between.
		if near := run.Add(-maxOffsetChange); near.After(end) && end.Sub(later(start, after)) > maxOffsetChange {
			start = near.In(s.zone)
			firstUnseen = start.UTC().Add(offsetAt(start))
			continue
		}
		start, firstUnseen = end, later(firstUnseen, end.UTC().Add(offset))
	}
}

// match returns the first wall-clock reading at or after from that matches the fields.
func (s *Schedule) match(from time.Time) time.Time {
	t := from.Add(time.Minute - time.Nanosecond).Truncate(time.Minute)
	for {
		switch year, month, day := t.Date(); {
		case !s.months.has(int(month)):
			t = time.Date(year, month+1, 1, 0, 0, 0, 0, time.UTC)
		case !s.allowsDay(t):
			t = time.Date(year, month, day+1, 0, 0, 0, 0, time.UTC)
		case !s.hours.has(t.Hour()):
			t = t.Truncate(time.Hour).Add(time.Hour)
		case !s.minutes.has(t.Minute()):
			t = t.Add(time.Minute)
		default:
			return t
		}
	}
}

func (s *Schedule) allowsDay(t time.Time) bool {
	day := s.days.has(t.Day())
	weekday := s.weekdays.has(int(t.Weekday()))
	if s.eitherDay {
		return day || weekday
	}
	return day && weekday
}

func offsetAt(t time.Time) time.Duration {
	_, seconds := t.Zone()
	return time.Duration(seconds) * time.Second
}

// periodEnd returns a time after t until which the offset stays the same, or the zero time if it never changes.
func periodEnd(t time.Time) time.Time {
	_, end := t.ZoneBounds()
	if !end.IsZero() && !end.After(t) {
		// In a leap year, ZoneBounds can report that the period ends after 365 days, so on December 31 its result is in the past.
		return t.Add(time.Hour)
	}
	return end
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
