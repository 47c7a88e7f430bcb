package limits

import "testing"

var everyCalendar = []Calendar{None, Minute, Hour, Day, Week, Month, Year}

func TestCalendarNames(t *testing.T) {
	for _, c := range everyCalendar {
		if got, ok := ParseCalendar(c.String()); !ok || got != c {
			t.Errorf("ParseCalendar(%q) = %v, %v, want the same calendar", c, got, ok)
		}
	}

	if _, ok := ParseCalendar("fortnight"); ok {
		t.Error("ParseCalendar accepted \"fortnight\"")
	}
	if got := Calendar(99).String(); got != "" {
		t.Errorf("the name of an unknown calendar is %q, want none", got)
	}
}

func TestFixedWindowResetsAtCalendarBoundary(t *testing.T) {
	for _, c := range everyCalendar[1:] {
		s := newShard(t)
		l := limit(1, Params{Algorithm: FixedWindow, Rate: 2, Window: 1, Calendar: c})
		_, end := c.window(s.now, 0)

		s.now = end - 1
		if !s.take(2, l).Allowed {
			t.Fatalf("%s: take(2) within the limit was denied", c)
		}

		if r := s.take(1, l); r.Allowed || r.Limits[0].RetryIn != 1 || r.Limits[0].ResetIn != 1 {
			t.Fatalf("%s: at the end of the window: got %+v, want denied with 1 ms left", c, r)
		}

		s.now = end
		if !s.take(2, l).Allowed {
			t.Fatalf("%s: denied at the start of the next window", c)
		}
		s.drain()
	}
}
