package walltime

import (
	"testing"
	"time"
)

// The model looks at every quarter of an hour around the reading.
func TestMomentsAgreeWithTheClocksOfZones(t *testing.T) {
	var zones Zones
	for _, name := range []string{"UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "Pacific/Apia"} {
		zone := zones.Of(name)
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
	for reading := day; reading.Before(day.AddDate(0, 0, 1)); reading = reading.Add(step) {
		var wantFirst, wantLast time.Time
		for at := reading.Add(-maxOffset); at.Before(reading.Add(maxOffset)); at = at.Add(step) {
			_, offset := at.In(zone).Zone()
			shown := at.Add(time.Duration(offset) * time.Second)
			if wantFirst.IsZero() && !shown.Before(reading) {
				wantFirst = at
				wantLast = at
			}

			if shown.Equal(reading) {
				wantLast = at
			}
		}

		if first, last := Moments(reading, zone); !first.Equal(wantFirst) || !last.Equal(wantLast) {
			t.Fatalf("%v in %v: got %v and %v, want %v and %v", reading, zone, first, last, wantFirst, wantLast)
		}
	}
}

func TestQuietHoursIncludeTheirStartButNotTheirEnd(t *testing.T) {
	for _, c := range [][4]string{
		{"22:00", "07:00", "21:59", "01 21:59"}, {"22:00", "07:00", "22:00", "02 07:00"}, {"22:00", "07:00", "06:59", "01 07:00"},
		{"22:00", "07:00", "07:00", "01 07:00"}, {"12:00", "14:00", "13:00", "01 14:00"}, {"09:00", "09:00", "09:30", "01 09:30"},
		{"9:00", "09:00", "09:30", "01 09:30"},
	} {
		now, _ := time.Parse("15:04", c[2])
		if got := AfterQuiet(now.AddDate(2027, 0, 0), time.UTC, c[0], c[1]).Format("02 15:04"); got != c[3] {
			t.Errorf("from %s to %s, at %s: got %s, want %s", c[0], c[1], c[2], got, c[3])
		}
	}
}
