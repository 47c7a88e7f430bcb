package limits

import "github.com/holdfastdb/holdfast/fsm"

// Calendar is a window aligned to the calendar, in UTC unless it is Zoned. The values are stored and must not change.
type Calendar uint8

// Calendar windows. None means a window of length Params.Window, aligned to the Unix epoch.
const (
	None   Calendar = 0
	Minute Calendar = 1
	Hour   Calendar = 2
	Day    Calendar = 3
	Week   Calendar = 4 // starts on Monday, as in ISO 8601
	Month  Calendar = 5
	Year   Calendar = 6
	// Zoned is a calendar window in a time zone. State machines have no time zone database, so Params carries the window's
	// start and length. Zoned has no name in the API, where users set a calendar and a time zone instead.
	Zoned Calendar = 7
)

var calendarNames = [...]string{"", "minute", "hour", "day", "week", "month", "year"}

func (c Calendar) String() string {
	if int(c) < len(calendarNames) {
		return calendarNames[c]
	}
	return ""
}

// ParseCalendar returns the calendar window with the given name. The name of None is "".
func ParseCalendar(name string) (Calendar, bool) {
	for c, n := range calendarNames {
		if n == name {
			return Calendar(c), true
		}
	}
	return 0, false
}

// Window returns the maximum length of the window in milliseconds, or 0 for None.
func (c Calendar) Window() fsm.Millis {
	return [...]fsm.Millis{0, minute, hour, day, week, 31 * day, 366 * day}[c]
}

const (
	minute = 60 * 1000
	hour   = 60 * minute
	day    = 24 * hour
	week   = 7 * day

	// mondayOffset is the time from the last Monday before the epoch to the epoch, which was a Thursday.
	mondayOffset = 3 * day
)

// window returns the start and end of the window that contains now. length is only used for None.
func (c Calendar) window(now fsm.Time, length fsm.Millis) (start, end fsm.Time) {
	switch c {
	case Minute, Hour, Day:
		return alignedWindow(now, c.Window(), 0)
	case Week:
		return alignedWindow(now, week, mondayOffset)
	case Month:
		year, month := yearAndMonth(floorDiv(int64(now), day))
		return monthStart(year, month), monthStart(year, month+1)
	case Year:
		year, _ := yearAndMonth(floorDiv(int64(now), day))
		return monthStart(year, 1), monthStart(year+1, 1)
	default:
		return alignedWindow(now, length, 0)
	}
}

// zonedWindow returns the start and end of the Zoned window that contains now. The clock of the node that computed p differs
// from shard time, so now may fall just outside the window that p describes. If it falls after that window, the returned end is
// an estimate that assumes the same window length.
func (p *Params) zonedWindow(now fsm.Time) (start, end fsm.Time) {
	if now < p.Begin {
		return alignedWindow(now, p.Before, -fsm.Millis(p.Begin))
	}
	return alignedWindow(now, p.Window, -fsm.Millis(p.Begin))
}

// windowNumber returns the sequence number of the window that contains t, so that the difference of two numbers is a count of
// windows. length is ignored for months and years.
func (c Calendar) windowNumber(t fsm.Time, length fsm.Millis) int64 {
	year, month := yearAndMonth(floorDiv(int64(t), day))
	switch c {
	case Month:
		return year*12 + month - 1
	case Year:
		return year
	case Week:
		return floorDiv(int64(t)+mondayOffset, week)
	}
	return floorDiv(int64(t), length)
}

// startAfter returns the start of the nth window after the one that begins at start. The result is capped at maxExpiry.
func (c Calendar) startAfter(start fsm.Time, n int64, length fsm.Millis) fsm.Time {
	to := c.windowNumber(start, length) + min(n, int64(maxExpiry)/day)
	switch c {
	case Month:
		return min(monthStart(to/12, to%12+1), maxExpiry)
	case Year:
		return min(monthStart(min(to, int64(maxExpiry)/(365*day)), 1), maxExpiry)
	}
	return windowsAfter(start, n, length)
}

// alignedWindow returns the start and end of the window that contains now, for consecutive windows of the given length, one of
// which starts offset milliseconds before the epoch.
func alignedWindow(now fsm.Time, length, offset fsm.Millis) (start, end fsm.Time) {
	start = fsm.Time(floorDiv(int64(now)+offset, length)*length - offset)
	return start, start + fsm.Time(length)
}

func floorDiv(a, b int64) int64 {
	q := a / b
	if a%b < 0 {
		q--
	}
	return q
}

// The conversions between days and dates count years from March, so that the leap day is the last day of a year. See
// Howard Hinnant, "chrono-Compatible Low-Level Date Algorithms".

const (
	daysPerEra  = 146_097 // 400 years
	epochOffset = 719_468 // days from 0000-03-01 to 1970-01-01
)

// yearAndMonth returns the year and the month (1 to 12) of a day. Days are counted from the epoch.
func yearAndMonth(days int64) (year, month int64) {
	days += epochOffset
	era := floorDiv(days, daysPerEra)
	dayOfEra := days - era*daysPerEra
	yearOfEra := (dayOfEra - dayOfEra/1460 + dayOfEra/36_524 - dayOfEra/146_096) / 365
	dayOfYear := dayOfEra - (365*yearOfEra + yearOfEra/4 - yearOfEra/100)
	fromMarch := (5*dayOfYear + 2) / 153
	year = yearOfEra + era*400

	month = fromMarch + 3
	if month > 12 {
		year++
		month -= 12
	}
	return year, month
}

// monthStart returns the start of a month. Month 13 is January of the next year.
func monthStart(year, month int64) fsm.Time {
	if month > 12 {
		year++
		month -= 12
	}

	if month <= 2 {
		year--
		month += 12
	}

	era := floorDiv(year, 400)
	yearOfEra := year - era*400
	dayOfYear := (153*(month-3) + 2) / 5
	dayOfEra := yearOfEra*365 + yearOfEra/4 - yearOfEra/100 + dayOfYear
	return fsm.Time((era*daysPerEra + dayOfEra - epochOffset) * day)
}
