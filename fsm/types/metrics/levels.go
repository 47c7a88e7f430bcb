package metrics

// Durations in milliseconds.
const (
	Minute = 60 * 1000
	Hour   = 60 * Minute
	Day    = 24 * Hour

	// Lookback is the longest interval between two samples that does not count as a gap.
	Lookback = 5 * Minute
	// MaxLate and MaxAhead bound the difference between a sample's timestamp and the clock of the receiving node.
	MaxLate, MaxAhead = Day, 10 * Minute
	// ClosedAfter is the age from which samples are downsampled. The extra hour allows for clock skew.
	ClosedAfter = MaxLate + Hour
)

// Levels is the number of resolutions. Level 0 has the raw samples, and each further level is made from the one before it.
const Levels = 5

// Step returns the length of an interval of a level's rollups in milliseconds, or 0 for raw samples.
func Step(level int) int64 { return [Levels]int64{0, Minute, 5 * Minute, Hour, Day}[level] }

// Block returns the time span, in milliseconds, that is downsampled at once for a level. Each is a multiple of the previous one.
func Block(level int) int64 { return [Levels]int64{1, 2 * Hour, 12 * Hour, 5 * Day, 120 * Day}[level] }

// Floor rounds a time down to a multiple of a length.
func Floor(t, length int64) int64 { return t - (t%length+length)%length }

// HourOf returns the hour of a time. Times beyond its range have the first or the last hour.
func HourOf(t int64) int32 { return int32(min(max(t/Hour, 0), 1<<31-1)) }
