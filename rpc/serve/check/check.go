// Package check validates and converts the fields of requests. State machines trust what is in the log, so every field
// must pass a check first. All errors are of the kind serve.Invalid, and name the field.
package check

import (
	"cmp"
	"math"
	"strconv"
	"strings"
	"unicode"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Century is the longest duration that a request should contain, in seconds. Adding it to the current time cannot overflow.
const Century = 36_500 * 24 * 3600

// Name returns an error unless name is non-empty, no longer than most bytes, and usable in a URL path and in a grant.
func Name(what, name string, most int) error {
	switch {
	case name == "":
		return serve.Invalidf("%s is required", what)
	case name == "." || name == "..":
		return serve.Invalidf("%s must not be %q, which the path of a URL cannot contain", what, name)
	case strings.ContainsFunc(name, unicode.IsControl):
		return serve.Invalidf("%s contains a control character", what)
	}
	return serve.CheckLongText(what, name, most)
}

// Fields validates a sequence of fields and keeps the first error. The zero value is ready to use.
type Fields struct {
	// Err is the first error.
	Err error
}

// Add records the result of another check.
func (c *Fields) Add(err error) { c.Err = cmp.Or(c.Err, err) }

// Failf records an error.
func (c *Fields) Failf(format string, args ...any) { c.Add(serve.Invalidf(format, args...)) }

// Text checks a text of up to serve.MaxField bytes, and returns it.
func (c *Fields) Text(what, value string) string {
	c.Add(serve.CheckText(what, value))
	return value
}

// Between checks that value is in the range [least, most].
func (c *Fields) Between(what string, value, least, most float64) {
	if math.IsNaN(value) || value < least || value > most {
		c.Failf("%s is %v: use a value from %s to %s", what, value, strconv.FormatFloat(least, 'f', -1, 64), strconv.FormatFloat(most, 'f', -1, 64))
	}
}

// AtMost checks a size. unit is what n counts, such as "bytes".
func (c *Fields) AtMost(what string, n, most int, unit string) {
	if n > most {
		c.Failf("%s has %d %s, the maximum is %d", what, n, unit, most)
	}
}

// Millis converts seconds to milliseconds, and checks that the value is 0 or in [least, most]. It rounds up, so that nothing
// happens early.
func (c *Fields) Millis(what string, seconds, least, most float64) int64 {
	if seconds == 0 {
		return 0
	}
	c.Between(what, seconds, least, most)
	return max(1, (int64(math.Round(seconds*1e6))+999)/1000)
}

// Time converts a time to milliseconds since 1970, or nil to 0. It rounds down.
func (c *Fields) Time(what string, t *timestamppb.Timestamp) int64 {
	if t == nil {
		return 0
	}
	if !t.IsValid() {
		c.Failf("%s is not a time in the years 1 to 9999", what)
	}
	return max(1, t.AsTime().UnixMilli())
}

// TimeUp is like Time, but rounds up.
func (c *Fields) TimeUp(what string, t *timestamppb.Timestamp) int64 {
	if t.GetNanos()%1e6 == 0 {
		return c.Time(what, t)
	}
	return min(c.Time(what, t)+1, serve.MaxTimestampMillis)
}
