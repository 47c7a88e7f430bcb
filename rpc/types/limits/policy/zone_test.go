package policy_test

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

func TestCalendarWindowsFollowTheTimeZone(t *testing.T) {
	const hour, day = 3_600_000, 24 * 3_600_000
	for _, tt := range []struct {
		calendar, zone, now, begin string
		before, window             fsm.Millis
	}{
		{"day", "Europe/Zurich", "2026-03-28T23:30:00Z", "2026-03-29T00:00:00+01:00", day, 23 * hour},
		{"day", "Europe/Zurich", "2026-03-29T22:00:00Z", "2026-03-30T00:00:00+02:00", 23 * hour, day},
		{"day", "Asia/Kolkata", "2026-07-01T18:29:59Z", "2026-07-01T00:00:00+05:30", day, day},
		{"week", "America/New_York", "2026-11-02T04:59:59Z", "2026-10-26T00:00:00-04:00", 7 * day, 7*day + hour},
		{"month", "Europe/Zurich", "2026-02-28T23:00:00Z", "2026-03-01T00:00:00+01:00", 28 * day, 31*day - hour},
		{"year", "Pacific/Auckland", "2026-12-31T11:00:00Z", "2027-01-01T00:00:00+13:00", 365 * day, 365 * day},
		// Georgia put its clocks back in 2004, so this leap year was an hour longer than the longest window.
		{"year", "Asia/Tbilisi", "2004-07-01T00:00:00Z", "2004-01-01T00:00:00+04:00", 365 * day, 366 * day},
	} {
		s := newSource(t)
		s.put("p", func(p *catalog.Policy) {
			p.Algorithm = "fixed_window"
			p.Burst = 0
			p.Calendar = tt.calendar
			p.TimeZone = tt.zone
		})

		s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		now, err := time.Parse(time.RFC3339, tt.now)
		if err != nil {
			t.Fatal(err)
		}

		begin, err := time.Parse(time.RFC3339, tt.begin)
		if err != nil {
			t.Fatal(err)
		}

		matches, err := resolver(t, s).Resolve(nil, &policy.Request{Client: "a"}, func() fsm.Time { return fsm.Time(now.UnixMilli()) })
		if err != nil || len(matches) != 1 {
			t.Fatalf("%s in %s: %d limits, %v", tt.calendar, tt.zone, len(matches), err)
		}

		got := matches[0].Limit.Params
		want := limits.Params{
			Algorithm: limits.FixedWindow, Rate: 10, Calendar: limits.Zoned, Begin: fsm.Time(begin.UnixMilli()), Window: tt.window, Before: tt.before,
		}
		if got != want {
			t.Errorf("%s in %s at %s: got %+v, want %+v", tt.calendar, tt.zone, tt.now, got, want)
		}

		if err := got.Validate(); err != nil {
			t.Errorf("%s in %s at %s: %v", tt.calendar, tt.zone, tt.now, err)
		}
	}
}
