package cli

import (
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"
)

// FormatTime formats t for a table. It returns "" if t is nil.
func FormatTime(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	return t.AsTime().Format(time.RFC3339)
}

// FormatTimeUntil formats the time remaining until t. It returns "" if t is nil.
func FormatTimeUntil(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	if time.Until(t.AsTime()) == math.MaxInt64 { // time.Until saturates on overflow
		return "centuries"
	}

	switch left := max(time.Until(t.AsTime()), 0); {
	case left > 48*time.Hour:
		return FormatDuration(left.Round(time.Hour))
	case left > time.Minute:
		return FormatDuration(left.Round(time.Second))
	default:
		return left.Round(time.Millisecond).String()
	}
}

// FormatDuration formats a duration without parts that are zero: 1m instead of 1m0s.
func FormatDuration(d time.Duration) string {
	switch {
	case d >= 24*time.Hour && d%(24*time.Hour) == 0:
		return fmt.Sprintf("%dd", d/(24*time.Hour))
	case d >= time.Hour && d%time.Hour == 0:
		return fmt.Sprintf("%dh", d/time.Hour)
	case d >= time.Minute && d%time.Minute == 0:
		return fmt.Sprintf("%dm", d/time.Minute)
	}
	return d.String()
}

// FormatBytes formats a size. Zero means that the size is unknown and becomes a dash.
func FormatBytes(n float64) string {
	if n == 0 {
		return "-"
	}

	units := []string{"B", "KiB", "MiB", "GiB", "TiB"}
	for n >= 1024 && len(units) > 1 {
		n = n / 1024
		units = units[1:]
	}

	if n >= 100 {
		return fmt.Sprintf("%.0f %s", n, units[0])
	}
	return fmt.Sprintf("%.3g %s", n, units[0])
}

// FormatSize is like FormatBytes for a size that is known, so it formats zero as "0 B".
func FormatSize(n int64) string {
	if n == 0 {
		return "0 B"
	}
	return FormatBytes(float64(n))
}
