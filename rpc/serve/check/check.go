// Package check validates and converts the fields of requests. State machines trust what is in the log, so every field
// must be validated first. All errors are of the kind serve.Invalid, and include the field's name.
package check

import (
	"cmp"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// MaxDurationSeconds is the longest duration that a request should contain, in seconds. Adding it to the current time cannot overflow.
const MaxDurationSeconds = 36_500 * 24 * 3600

// Name returns an error unless name is non-empty, no longer than maxBytes, and usable in a URL path and in a grant.
func Name(field, name string, maxBytes int) error {
	switch {
	case name == "":
		return serve.Invalidf("%s is required", field)
	case name == "." || name == "..":
		return serve.Invalidf("%s must not be %q, which the path of a URL cannot contain", field, name)
	case strings.ContainsFunc(name, unicode.IsControl):
		return serve.Invalidf("%s contains a control character", field)
	}
	return serve.CheckLongText(field, name, maxBytes)
}

// OneOf returns an error unless value is one of choices.
func OneOf(field, value string, choices ...string) error {
	if !slices.Contains(choices, value) {
		return serve.Invalidf("%s %.64q: use %s", field, value, serve.JoinWords(choices, "or"))
	}
	return nil
}

// maxUserIDBytes is the maximum length of a new user id.
const maxUserIDBytes = 256

// UserID returns an error unless data may be stored under the user id. All data types share this rule. Requests that read or erase
// must also accept the ids that their type stored before the rule existed.
func UserID(field, id string) error {
	if strings.Contains(id, "*") { // a ticket uses the user id as its grant pattern
		return serve.Invalidf("%s must not contain *", field)
	}
	return Name(field, id, maxUserIDBytes)
}

// StoredUserID validates the user_id of a request that reads or erases. It accepts more than UserID, for ids that predate that rule.
func StoredUserID(id string) error {
	if id == "" {
		return serve.Invalidf("user_id is missing")
	}
	return serve.CheckText("user_id", id)
}

// ParseNetwork parses an IP address or a CIDR network. It converts IPv4-mapped addresses to IPv4, and ignores the zone of an address.
// It returns false if name is neither.
func ParseNetwork(name string) (netip.Prefix, bool) {
	text, _, hasLength := strings.Cut(name, "/")
	a, err := netip.ParseAddr(text)
	if err != nil {
		return netip.Prefix{}, false
	}

	if !hasLength {
		a = a.Unmap().WithZone("")
		return netip.PrefixFrom(a, a.BitLen()), true
	}

	n, err := netip.ParsePrefix(name)
	const mappedBits = 96
	if a.Is4In6() && n.Bits() >= mappedBits {
		n = netip.PrefixFrom(a.Unmap(), n.Bits()-mappedBits)
	}
	return n.Masked(), err == nil
}

// Fields validates a sequence of fields and keeps the first error. The zero value is ready to use.
type Fields struct {
	// Err is the first error.
	Err error
}

// Add records err, which may be nil, unless an earlier error has been recorded.
func (c *Fields) Add(err error) { c.Err = cmp.Or(c.Err, err) }

// Failf records an error.
func (c *Fields) Failf(format string, args ...any) { c.Add(serve.Invalidf(format, args...)) }

// Text checks that value is valid UTF-8 of at most serve.MaxFieldBytes bytes without NUL, and returns it.
func (c *Fields) Text(field, value string) string {
	c.Add(serve.CheckText(field, value))
	return value
}

// Between checks that value is in the range [lo, hi].
func (c *Fields) Between(field string, value, lo, hi float64) {
	if math.IsNaN(value) || value < lo || value > hi {
		c.Failf("%s is %s: use a value from %s to %s", field, decimal(value), decimal(lo), decimal(hi))
	}
}

// decimal formats a number with an exponent only if it is very large or very small, as JSON does.
func decimal(value float64) string {
	if size := math.Abs(value); size >= 1e21 || size < 1e-6 {
		return strconv.FormatFloat(value, 'g', -1, 64)
	}
	return strconv.FormatFloat(value, 'f', -1, 64)
}

// AtMost checks that n does not exceed limit. unit is what n counts, such as "bytes".
func (c *Fields) AtMost(field string, n, limit int, unit string) {
	if n > limit {
		c.Failf("%s has %d %s, the maximum is %d", field, n, unit, limit)
	}
}

// Millis converts seconds to milliseconds, and checks that the value is 0 or in [lo, hi]. It rounds up, so that a delay or
// timeout is never shorter than requested.
func (c *Fields) Millis(field string, seconds, lo, hi float64) int64 {
	if seconds == 0 {
		return 0
	}
	c.Between(field, seconds, lo, hi)
	return max(1, (int64(math.Round(seconds*1e6))+999)/1000)
}

// Time converts a time to milliseconds since 1970, or nil to 0. It rounds down.
func (c *Fields) Time(field string, t *timestamppb.Timestamp) int64 {
	if t == nil {
		return 0
	}
	if !t.IsValid() {
		c.Failf("%s is not a time in the years 1 to 9999", field)
	}
	return max(1, t.AsTime().UnixMilli())
}

// TimeCeil is like Time, but rounds up.
func (c *Fields) TimeCeil(field string, t *timestamppb.Timestamp) int64 {
	if t.GetNanos()%1e6 == 0 {
		return c.Time(field, t)
	}
	return min(c.Time(field, t)+1, serve.MaxTimestampMillis)
}
