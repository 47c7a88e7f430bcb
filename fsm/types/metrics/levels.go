package metrics

// Durations in milliseconds.
const (
	Minute = 60 * 1000
	Hour   = 60 * Minute
	Day    = 24 * Hour

	// Lookback is the longest interval between two samples that does not count as a gap.
	Lookback = 5 * Minute
	// MaxSampleAge and MaxFutureSkew bound the difference between a sample's timestamp and the clock of the receiving node.
	MaxSampleAge, MaxFutureSkew = Day, 10 * Minute
	// ClosedAfter is the age at which a time range is closed to writes and can be downsampled. The extra hour allows for clock skew.
	ClosedAfter = MaxSampleAge + Hour
)

// NumLevels is the number of resolutions. Level 0 holds the raw samples, and each higher level is downsampled from the one below it.
const NumLevels = 5

// Step returns the downsampling interval of a level in milliseconds, or 0 for raw samples.
func Step(level int) int64 { return [NumLevels]int64{0, Minute, 5 * Minute, Hour, Day}[level] }

// BlockDuration returns the time span, in milliseconds, that is downsampled at once for a level. Each level's duration is a
// multiple of the previous level's.
func BlockDuration(level int) int64 {
	return [NumLevels]int64{1, 2 * Hour, 12 * Hour, 5 * Day, 120 * Day}[level]
}

// Floor rounds t down to a multiple of length.
func Floor(t, length int64) int64 { return t - (t%length+length)%length }

// HourOf converts a Unix time in milliseconds to hours since the Unix epoch, clamped to [0, math.MaxInt32].
func HourOf(t int64) int32 { return int32(min(max(t/Hour, 0), 1<<31-1)) }
