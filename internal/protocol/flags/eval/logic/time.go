package logic

import (
	"cmp"
	"strings"
	"time"
)

// ParseTime returns the instant that a value names, if it is a time in ISO 8601 or a date. Without a zone, it is in UTC.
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
