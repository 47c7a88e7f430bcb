package limits

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// daily returns a limit of 5 tokens a day in a time zone, as a node sends it to the shard at the given time.
func daily(t *testing.T, zone string, now fsm.Time) Limit {
	t.Helper()
	loc, err := time.LoadLocation(zone)
	if err != nil {
		t.Fatal(err)
	}

	y, m, d := time.UnixMilli(int64(now)).In(loc).Date()
	at := func(d int) int64 { return time.Date(y, m, d, 0, 0, 0, 0, loc).UnixMilli() }
	return limit(1, Params{
		Algorithm: FixedWindow, Rate: 5, Calendar: Zoned, Begin: fsm.Time(at(d)), Window: at(d+1) - at(d), Before: at(d) - at(d-1),
	})
}

// parseTime converts an RFC 3339 timestamp to a shard time.
func parseTime(t *testing.T, text string) fsm.Time {
	t.Helper()
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		t.Fatal(err)
	}
	return fsm.Time(at.UnixMilli())
}

// In Zurich, 2026-03-29 has 23 hours and 2026-10-25 has 25.
func TestZonedDayEndsAtLocalMidnight(t *testing.T) {
	for _, midnight := range []string{
		"2026-03-29T00:00:00+01:00", "2026-03-30T00:00:00+02:00", "2026-07-01T00:00:00+02:00", "2026-10-25T00:00:00+02:00", "2026-10-26T00:00:00+01:00",
	} {
		end := parseTime(t, midnight)
		for _, planned := range []fsm.Time{end - 20*hour, end - 1, end, end + 1} { // when a node built the limit for the requests around midnight
			s := newShard(t)
			s.now = end - 20*hour
			if !s.take(5, daily(t, "Europe/Zurich", s.now)).Allowed {
				t.Fatalf("%s: the first take(5) of the day was denied", midnight)
			}

			l := daily(t, "Europe/Zurich", planned)
			s.now = end - 1
			if r := s.take(1, l); r.Allowed || r.Limits[0].RetryIn != 1 {
				t.Errorf("%s, planned at %d: take(1) before midnight = %+v, want denied with RetryIn 1", midnight, planned-end, r)
			}

			s.now = end
			if r := s.take(5, l); !r.Allowed {
				t.Errorf("%s, planned at %d: take(5) at midnight = %+v, want allowed", midnight, planned-end, r)
			}

			if r := s.take(1, daily(t, "Europe/Zurich", s.now)); r.Allowed {
				t.Errorf("%s, planned at %d: got a second quota for the same day", midnight, planned-end)
			}
			s.drain()
		}
	}
}

// The time zone data of nodes may differ. A client must still get only one quota a day.
func TestNodesWithDifferentTimeZoneDataShareWindow(t *testing.T) {
	s := newShard(t)
	s.now = parseTime(t, "2026-07-01T12:00:00Z")
	allowed := 0
	for i := range 4 * 24 * 3 { // three days
		zone := []string{"Europe/Zurich", "Europe/London"}[i%2]
		if s.take(1, daily(t, zone, s.now)).Allowed {
			allowed++
		}
		s.now += hour / 4
	}

	if allowed != 4*5 {
		t.Errorf("%d tokens on 4 dates, want 20", allowed)
	}

	s.drain()
}
