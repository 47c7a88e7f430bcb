package logic

import (
	"cmp"
	"time"
)

// ParseTime returns the instant that a value names, if it is a time in RFC 3339 or a date. A date begins in UTC.
func ParseTime(v any) (time.Time, bool) {
	s, _ := v.(string)
	if len(s) < len(time.DateOnly) || len(s) > len(time.RFC3339Nano) || s[4] != '-' || s[7] != '-' { // fast for other strings
		return time.Time{}, false
	}
	layout := time.RFC3339
	if len(s) == len(time.DateOnly) {
		layout = time.DateOnly
	}
	t, err := time.ParseInLocation(layout, s, time.UTC)
	return t, err == nil
}

// UnixSeconds returns a time as the number with which rules compare it.
func UnixSeconds(t time.Time) float64 { return float64(t.Unix()) + float64(t.Nanosecond())/1e9 }

// compareTimes orders two times as instants, or a time and a number of Unix seconds. ok is false for other values.
func compareTimes(a, b any) (order int, ok bool) {
	x, aIsTime := ParseTime(a)
	y, bIsTime := ParseTime(b)
	switch {
	case aIsTime && bIsTime:
		return x.Compare(y), true
	case aIsTime:
		n, isNumber := asNumber(b)
		return cmp.Compare(UnixSeconds(x), n.f), isNumber
	case bIsTime:
		n, isNumber := asNumber(a)
		return cmp.Compare(n.f, UnixSeconds(y)), isNumber
	}
	return 0, false
}
