package logic

import (
	"cmp"
	"strings"
	"time"
)

// ParseTime parses v if it is an ISO 8601 timestamp or date. A value without a time zone is taken to be in UTC.
func ParseTime(v any) (time.Time, bool) {
	s, _ := v.(string)
	if len(s) < len(time.DateOnly) || len(s) > len(time.RFC3339Nano) || s[4] != '-' || s[7] != '-' { // fast for other strings
		return time.Time{}, false
	}
	if len(s) > len(time.DateOnly) && s[len(time.DateOnly)] == ' ' { // as SQL and Python write it
		s = strings.Replace(s, " ", "T", 1)
	}

	for _, layout := range [...]string{time.RFC3339, time.DateOnly, "2006-01-02T15:04:05Z0700", "2006-01-02T15:04:05Z07", "2006-01-02T15:04:05"} {
		if t, err := time.ParseInLocation(layout, s, time.UTC); err == nil {
			return t, true
		}
	}
	return time.Time{}, false
}

// UnixSeconds returns t as fractional Unix seconds, the form in which rules compare a time with a number.
func UnixSeconds(t time.Time) float64 { return float64(t.Unix()) + float64(t.Nanosecond())/1e9 }

// compareTimes compares two timestamps, or a timestamp and a number of Unix seconds, chronologically. ok is false for other values.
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
