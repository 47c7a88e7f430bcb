package walltime

import (
	"testing"
	"time"
)

// The expected instants come from a brute-force search in steps of 15 minutes, on days near a transition or at the end of a year.
func TestWallClockConversionMatchesBruteForceSearch(t *testing.T) {
	var zones Zones
	for _, name := range []string{"UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "Pacific/Apia"} {
		zone := zones.LoadOrUTC(name)
		for _, year := range []int{2011, 2027, 2040} {
			for day := time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC); day.Year() == year; day = day.AddDate(0, 0, 1) {
				_, before := day.AddDate(0, 0, -1).In(zone).Zone()
				if _, after := day.AddDate(0, 0, 2).In(zone).Zone(); before != after || day.YearDay() >= 365 {
					checkDay(t, day, zone)
				}
			}
		}
	}
}

func checkDay(t *testing.T, day time.Time, zone *time.Location) {
	const step = 15 * time.Minute
	for wallClock := day; wallClock.Before(day.AddDate(0, 0, 1)); wallClock = wallClock.Add(step) {
		var wantFirst, wantLast time.Time
		for at := wallClock.Add(-maxOffset); at.Before(wallClock.Add(maxOffset)); at = at.Add(step) {
			_, offset := at.In(zone).Zone()
			shown := at.Add(time.Duration(offset) * time.Second)
			if wantFirst.IsZero() && !shown.Before(wallClock) {
				wantFirst = at
				wantLast = at
			}

			if shown.Equal(wallClock) {
				wantLast = at
			}
		}

		if first, last := Instants(wallClock, zone); !first.Equal(wantFirst) || !last.Equal(wantLast) {
			t.Fatalf("Instants(%v, %v) = %v, %v, want %v, %v", wallClock, zone, first, last, wantFirst, wantLast)
		}
	}
}

func TestQuietHoursIncludeStartAndExcludeEnd(t *testing.T) {
	// Each case is: start, end, current time, and the expected day of the month and time.
	for _, c := range [][4]string{
		{"22:00", "07:00", "21:59", "01 21:59"}, {"22:00", "07:00", "22:00", "02 07:00"}, {"22:00", "07:00", "06:59", "01 07:00"},
		{"22:00", "07:00", "07:00", "01 07:00"}, {"12:00", "14:00", "13:00", "01 14:00"}, {"09:00", "09:00", "09:30", "01 09:30"},
		{"9:00", "09:00", "09:30", "01 09:30"},
	} {
		now, _ := time.Parse("15:04", c[2])
		if got := AfterQuietHours(now.AddDate(2027, 0, 0), time.UTC, c[0], c[1]).Format("02 15:04"); got != c[3] {
			t.Errorf("from %s to %s, at %s: got %s, want %s", c[0], c[1], c[2], got, c[3])
		}
	}
}
