package cron

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	_ "time/tzdata" // for machines without zone files
)

const (
	maxLength   = 500
	maxInterval = 10 * 365 * 24 * time.Hour
)

var descriptors = map[string]string{
	"@yearly":   "0 0 1 1 *",
	"@annually": "0 0 1 1 *",
	"@monthly":  "0 0 1 * *",
	"@weekly":   "0 0 * * 0",
	"@daily":    "0 0 * * *",
	"@midnight": "0 0 * * *",
	"@hourly":   "0 * * * *",
}

// field describes one of the five fields of an expression.
type field struct {
	name      string
	low, high int
	names     []string // names of the values, starting at low
}

var fields = [...]field{
	{"minute", 0, 59, nil},
	{"hour", 0, 23, nil},
	{"day of the month", 1, 31, nil},
	{"month", 1, 12, strings.Fields("jan feb mar apr may jun jul aug sep oct nov dec")},
	{"day of the week", 0, 6, strings.Fields("sun mon tue wed thu fri sat")},
}

// Parse parses five fields as in crontab, a descriptor such as @daily, or an interval of at least a second such as
// "@every 90s". Sunday is 0 or 7. If neither day field starts with *, a date has to match only one of them. The zone is an
// IANA name, or empty for UTC. Parse rejects expressions that never run.
func Parse(expr, zone string) (*Schedule, error) {
	if len(expr) > maxLength || len(zone) > maxLength {
		return nil, fmt.Errorf("cron expression or time zone is longer than %d bytes", maxLength)
	}

	location, err := time.LoadLocation(zone)
	if err != nil || zone == "Local" || strings.HasSuffix(zone, "localtime") { // nodes can differ in their local zone
		return nil, fmt.Errorf("unknown time zone %q; use an IANA name such as Europe/Berlin", zone)
	}

	s := &Schedule{zone: location}
	if err := s.parse(strings.Fields(strings.ToLower(expr))); err != nil {
		return nil, fmt.Errorf("cron expression %q: %w", expr, err)
	}
	return s, nil
}

func (s *Schedule) parse(words []string) (err error) {
	if len(words) > 0 && strings.Contains(words[0], "tz=") {
		return errors.New("give the time zone as the zone of the schedule, not in the expression")
	}

	if len(words) == 2 && words[0] == "@every" {
		s.every, err = time.ParseDuration(words[1])
		if err != nil || s.every < time.Second || s.every > maxInterval {
			return errors.New("the interval must be from 1s to 10 years, written like 90s or 1h30m")
		}
		return nil
	}

	if len(words) == 1 {
		words = strings.Fields(descriptors[words[0]])
	}
	if len(words) != len(fields) {
		return errors.New(`use five fields (minute, hour, day of the month, month, day of the week), a name such as @daily, or "@every 90s"`)
	}

	for i, values := range []*set{&s.minutes, &s.hours, &s.days, &s.months, &s.weekdays} {
		if words[i] == "?" {
			words[i] = "*"
		}

		for item := range strings.SplitSeq(words[i], ",") {
			more, err := fields[i].parse(item)
			if err != nil {
				return fmt.Errorf("%s: %w", fields[i].name, err)
			}
			*values |= more
		}
	}

	s.eitherDay = words[2][0] != '*' && words[4][0] != '*'
	if !s.eitherDay && !s.hasDate() {
		return errors.New("it never runs, because none of its months has such a day")
	}
	return nil
}

// hasDate reports whether any date of a leap year matches both s.days and s.months. It can ignore s.weekdays, because every
// date eventually falls on each day of the week.
func (s *Schedule) hasDate() bool {
	for t := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC); t.Year() == 2000; t = t.Add(24 * time.Hour) {
		if s.months.has(int(t.Month())) && s.days.has(t.Day()) {
			return true
		}
	}
	return false
}

func (f field) isWeekday() bool { return f.high == 6 }

// parse parses *, a value or a range, each with an optional step.
func (f field) parse(item string) (values set, err error) {
	span, stepText, stepped := strings.Cut(item, "/")
	step := 1

	if stepped {
		if step, err = strconv.Atoi(stepText); err != nil || step < 1 || step > f.high+1 {
			return 0, fmt.Errorf("step %q is not from 1 to %d; use @every for other intervals", stepText, f.high+1)
		}
	}

	first := f.low
	last := f.high

	if span != "*" {
		from, to, ranged := strings.Cut(span, "-")
		if first, err = f.value(from); err != nil {
			return 0, err
		}

		if ranged {
			if last, err = f.value(to); err != nil {
				return 0, err
			}
		} else if !stepped {
			last = first
		}
	}

	if f.isWeekday() && first > 0 && last == 0 { // as in fri-sun
		last = 7
	}
	if first > last {
		return 0, fmt.Errorf("range %q ends before it starts", span)
	}

	for v := first; v <= last; v += step {
		values |= 1 << (v % (f.high + 1)) // turns Sunday's 7 into 0
	}
	return values, nil
}

func (f field) value(text string) (int, error) {
	if i := slices.Index(f.names, text); i >= 0 {
		return f.low + i, nil
	}

	high := f.high
	if f.isWeekday() {
		high = 7
	}

	v, err := strconv.Atoi(text)
	if err != nil || v < f.low || v > high {
		return 0, fmt.Errorf("%q is not from %d to %d", text, f.low, high)
	}
	return v, nil
}
