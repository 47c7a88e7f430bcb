package cron

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

func mustParse(t rapid.TB, expr, zone string) *Schedule {
	t.Helper()
	s, err := Parse(expr, zone)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func wantRuns(t *testing.T, expr, zone, after string, runs ...string) {
	t.Helper()
	s := mustParse(t, expr, zone)
	at, err := time.Parse(time.RFC3339, after)
	if err != nil {
		t.Fatal(err)
	}

	for i, want := range runs {
		at = s.Next(at)
		if got := at.Format(time.RFC3339); got != want {
			t.Fatalf("run %d is at %s, want %s", i+1, got, want)
		}
	}
}

func TestASkippedTimeRunsRightAfterTheGap(t *testing.T) {
	wantRuns(t, "30 2 * * *", "Europe/Berlin", "2026-03-28T12:00:00+01:00",
		"2026-03-29T03:00:00+02:00", "2026-03-30T02:30:00+02:00", "2026-03-31T02:30:00+02:00")
}

func TestARepeatedTimeRunsOnce(t *testing.T) {
	wantRuns(t, "30 2 * * *", "Europe/Berlin", "2026-10-24T12:00:00+02:00",
		"2026-10-25T02:30:00+02:00", "2026-10-26T02:30:00+01:00", "2026-10-27T02:30:00+01:00")
}

func TestHourlyRunsInEveryRealHour(t *testing.T) {
	wantRuns(t, "0 * * * *", "Europe/Berlin", "2026-10-24T23:30:00+02:00",
		"2026-10-25T00:00:00+02:00", "2026-10-25T01:00:00+02:00", "2026-10-25T02:00:00+02:00", "2026-10-25T02:00:00+01:00", "2026-10-25T03:00:00+01:00")
}

func TestHourlyDoesNotMakeUpForASkippedHour(t *testing.T) {
	wantRuns(t, "30 * * * *", "Europe/Berlin", "2026-03-29T01:30:00+01:00",
		"2026-03-29T03:30:00+02:00")
}

func TestSkippedMidnightRunsAtOneAM(t *testing.T) {
	wantRuns(t, "0 0 * * *", "America/Santiago", "2026-09-05T12:00:00-04:00",
		"2026-09-06T01:00:00-03:00", "2026-09-07T00:00:00-03:00")
}

func TestDateMayMatchEitherRestrictedDayField(t *testing.T) {
	wantRuns(t, "15 6 10 * 3", "UTC", "2026-09-01T00:00:00Z",
		"2026-09-02T06:15:00Z", "2026-09-09T06:15:00Z", "2026-09-10T06:15:00Z", "2026-09-16T06:15:00Z")
}

func TestDateMustMatchBothDayFieldsIfOneStartsWithStar(t *testing.T) {
	wantRuns(t, "0 0 */2 * wed", "", "2026-09-01T00:00:00Z",
		"2026-09-09T00:00:00Z", "2026-09-23T00:00:00Z")
}

func TestRunInSkippedHalfHourMovesToEndOfGap(t *testing.T) {
	wantRuns(t, "15 * * * *", "Australia/Lord_Howe", "2026-10-04T01:15:00+10:30",
		"2026-10-04T02:30:00+11:00", "2026-10-04T03:15:00+11:00")
}

func TestARepeatedHalfHourRunsOnce(t *testing.T) {
	wantRuns(t, "45 1 * * *", "Australia/Lord_Howe", "2026-04-05T00:00:00+11:00",
		"2026-04-05T01:45:00+11:00", "2026-04-06T01:45:00+10:30")
}

func TestALeapDayCanBeEightYearsAway(t *testing.T) {
	wantRuns(t, "0 0 29 2 *", "Europe/Berlin", "2096-03-01T00:00:00Z",
		"2104-02-29T00:00:00+01:00")
}

func TestRareRunsAreFoundAcrossManyClockChanges(t *testing.T) {
	const after = "2026-06-01T00:00:00Z"
	wantRuns(t, "59 23 29 2 */7", "Europe/Berlin", after, "2032-02-29T23:59:00+01:00", "2060-02-29T23:59:00+01:00")
	wantRuns(t, "30 2 31 3 */7", "Europe/Berlin", after, "2030-03-31T03:00:00+02:00", "2041-03-31T03:00:00+02:00")
	wantRuns(t, "30 2 31 10 */7", "Europe/Berlin", after, "2027-10-31T02:30:00+02:00", "2032-10-31T02:30:00+02:00")
}

func TestIntervalsIgnoreClockChanges(t *testing.T) {
	wantRuns(t, "@every 90m", "Europe/Berlin", "2026-03-29T01:00:07+01:00",
		"2026-03-29T03:30:07+02:00", "2026-03-29T05:00:07+02:00")
}

func TestEquivalentExpressionsGiveSameSchedule(t *testing.T) {
	for a, b := range map[string]string{
		"0 0 * * 7":         "@weekly",
		"0 0 ? * FRI-sun":   "0 0 * * 0,5,6",
		"0 0 * * 1-7/2":     "0 0 * * 0,1,3,5",
		"0 0 * * 1/2":       "0 0 * * 1,3,5",
		"5/20 */12 * * *":   "5,25,45 0,12 * * *",
		" 0  0 1 Oct-Dec *": "0 0 1 10,11,12 *",
	} {
		if got, want := mustParse(t, a, ""), mustParse(t, b, ""); *got != *want {
			t.Errorf("%q is %+v, want %+v", a, got, want)
		}
	}
}

func TestBadAndNeverRunningExpressionsAreRejected(t *testing.T) {
	for _, c := range []struct{ expr, zone, want string }{
		{"0 0 30 2 *", "UTC", "never runs"},
		{"0 0 31 4,6 */2", "", "never runs"},
		{"", "", "five fields"},
		{"@reboot", "", "five fields"},
		{"* * * * * *", "", "five fields"},
		{"CRON_TZ=Asia/Tokyo 0 1 * * *", "", "zone of the schedule"},
		{"60 * * * *", "", "minute"},
		{"1, * * * *", "", "minute"},
		{"* * * * 8", "", "day of the week"},
		{"*/0 * * * *", "", "step"},
		{"*/90 * * * *", "", "@every"},
		{"* 5-3 * * *", "", "ends before"},
		{"@every 999ms", "", "from 1s"},
		{"@daily", "Local", "time zone"},
		{"@daily", "Europe/Atlantis", "time zone"},
	} {
		if _, err := Parse(c.expr, c.zone); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("Parse(%q, %q) returned %v, want an error with %q", c.expr, c.zone, err, c.want)
		}
	}
}

// bruteForceNext finds the next run by brute force, reading the wall clock minute by minute. s must allow every day.
func bruteForceNext(s *Schedule, after time.Time) time.Time {
	read := func(t time.Time) time.Time {
		return time.Date(t.Year(), t.Month(), t.Day(), t.Hour(), t.Minute(), 0, 0, time.UTC)
	}

	allows := func(t time.Time) bool { return s.hours.has(t.Hour()) && s.minutes.has(t.Minute()) }
	now := after.Add(-4 * time.Hour).Truncate(time.Minute).In(s.zone)
	for handled := read(now); ; now = now.Add(time.Minute) {
		clock := read(now)
		due := false
		for handled.Before(clock) {
			handled = handled.Add(time.Minute)
			due = due || allows(handled)
		}

		if s.hours == allHours {
			minuteHandJumped := (now.Add(-time.Minute).Minute()+1)%60 != now.Minute()
			due = allows(clock) || (due && minuteHandJumped)
		}

		if due && now.After(after) {
			return now
		}
	}
}

func TestNextMatchesBruteForceSearch(t *testing.T) {
	for _, zone := range []string{"Europe/Berlin", "America/Santiago", "America/Havana", "Australia/Lord_Howe", "Pacific/Chatham", "Antarctica/Troll"} {
		rapid.Check(t, func(t *rapid.T) {
			minutes := rapid.SampledFrom([]string{"0", "15", "30", "59", "*/20", "10,50"}).Draw(t, "minutes")
			hours := rapid.SampledFrom([]string{"*", "0", "1", "2", "3", "23", "0-3", "*/2"}).Draw(t, "hours")
			s := mustParse(t, fmt.Sprintf("%s %s * * *", minutes, hours), zone)
			_, change := time.Date(2020, time.Month(rapid.IntRange(1, 360).Draw(t, "month")), 1, 12, 0, 0, 0, s.zone).ZoneBounds()

			after := change.Add(time.Duration(rapid.IntRange(-24, 16).Draw(t, "distance")) * 450 * time.Second)
			for range 4 {
				got := s.Next(after)
				want := bruteForceNext(s, after)
				if !got.Equal(want) {
					t.Fatalf("in %s, Next(%v) = %v, want %v", zone, after, got, want)
				}
				after = got
			}
		})
	}
}

func FuzzNext(f *testing.F) {
	f.Add("30 2 * * *", "Pacific/Apia", uint32(1325200000))
	f.Add("1-9/2 0 29 feb */7", "Europe/Berlin", uint32(4000000000))
	f.Add("@every 1s", "", uint32(0))

	f.Fuzz(func(t *testing.T, expr, zone string, unix uint32) {
		s, err := Parse(expr, zone)
		if err != nil {
			return
		}

		after := time.Unix(int64(unix), 0)
		next := s.Next(after)
		if !next.After(after) {
			t.Fatalf("Next(%v) = %v, want a later time", after, next)
		}

		if got := s.Next(next.Add(-time.Nanosecond)); s.every == 0 && !got.Equal(next) {
			t.Fatalf("just before the run at %v, Next returns %v", next, got)
		}
	})
}
