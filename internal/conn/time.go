package conn

import (
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"
)

// Timestamp converts a time for a request. The zero time becomes nil.
func Timestamp(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

// TimeOf converts a timestamp of a response. nil becomes the zero time.
func TimeOf(t *timestamppb.Timestamp) time.Time {
	if t == nil {
		return time.Time{}
	}
	return t.AsTime()
}

// Whole converts a duration for a request field that counts whole units, such as seconds or days. It returns an ErrInvalid that
// mentions name if d is negative, too long or not a multiple of unit.
func Whole(name string, d, unit time.Duration) (uint32, error) {
	if d < 0 || d/unit > math.MaxUint32 {
		return 0, fmt.Errorf("%w: %s is %v, which is out of range", ErrInvalid, name, d)
	}
	if d%unit != 0 {
		return 0, fmt.Errorf("%w: %s is %v, but must be a multiple of %v", ErrInvalid, name, d, unit)
	}
	return uint32(d / unit), nil
}

// CeilSeconds is like Whole for seconds, but rounds a fraction up. It is for lifetimes that may harmlessly be a little longer.
func CeilSeconds(name string, d time.Duration) (uint32, error) {
	if fraction := d % time.Second; fraction > 0 {
		d += time.Second - fraction // Whole rejects an overflow
	}
	return Whole(name, d, time.Second)
}

// FloatSeconds converts a duration for a request field that has seconds with a fraction. The cluster stores milliseconds, so the
// duration is rounded to them. It is rounded away from zero, because 0 often means "never" or "the default".
func FloatSeconds(d time.Duration) float64 {
	ms := d.Milliseconds()
	switch fraction := d % time.Millisecond; {
	case fraction > 0:
		ms++
	case fraction < 0:
		ms--
	}
	return float64(ms) / 1000
}

// Seconds converts a number of seconds in a response.
func Seconds[T uint32 | uint64 | int64 | float64](seconds T) time.Duration {
	return time.Duration(math.Round(float64(seconds) * float64(time.Second)))
}
