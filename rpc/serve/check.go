package serve

import (
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/fsm"
)

// MaxFieldBytes is the default maximum length of a string field in a request, in bytes.
const MaxFieldBytes = 512

// CheckText returns an Invalid error if value is longer than MaxFieldBytes, is not valid UTF-8, or contains NUL. name
// identifies the field in the error message.
func CheckText(name, value string) error { return CheckLongText(name, value, MaxFieldBytes) }

// CheckLongText is like CheckText, with a maximum length of maxBytes.
func CheckLongText(name, value string, maxBytes int) error {
	switch {
	case len(value) > maxBytes:
		return Invalidf("%s has %d bytes, the maximum is %d", name, len(value), maxBytes)
	case !utf8.ValidString(value):
		return Invalidf("%s is not UTF-8", name)
	case strings.IndexByte(value, 0) >= 0:
		return Invalidf("%s contains a NUL character", name)
	}
	return nil
}

// MaxTimestampMillis is the latest time that a protobuf Timestamp can hold, the end of the year 9999, in Unix milliseconds.
const MaxTimestampMillis = 253_402_300_799_999

// never is the API's value for a wait that would not help, for example because a request asks for more than a rate limit's whole capacity.
const never = -1

// Seconds converts milliseconds to seconds. A negative value becomes -1, which means "never" in the API.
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
