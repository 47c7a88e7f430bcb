package serve

import (
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/fsm"
)

// MaxField is the default maximum length of a text in a request, in bytes.
const MaxField = 512

// CheckText returns an error if a text is too long, not UTF-8 or contains NUL.
func CheckText(name, value string) error { return CheckLongText(name, value, MaxField) }

// CheckLongText is like CheckText, with another maximum length in bytes.
func CheckLongText(name, value string, most int) error {
	switch {
	case len(value) > most:
		return Invalidf("%s has %d bytes, the maximum is %d", name, len(value), most)
	case !utf8.ValidString(value):
		return Invalidf("%s is not UTF-8", name)
	case strings.IndexByte(value, 0) >= 0:
		return Invalidf("%s contains a NUL character", name)
	}
	return nil
}

// LastMoment is the last millisecond of the year 9999, the latest time that a Timestamp can hold.
const LastMoment = 253_402_300_799_999

// never means that waiting does not help, for example because a request exceeds the limit.
const never = -1

// Seconds converts milliseconds to seconds. Negative values become -1.
func Seconds(ms fsm.Millis) float64 {
	if ms < 0 {
		return never
	}
	return float64(ms) / 1000
}

// Timestamp converts a shard time to a Timestamp, or 0 to nil.
func Timestamp(t fsm.Time) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return timestamppb.New(time.UnixMilli(int64(t)))
}
