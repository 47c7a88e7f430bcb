// Package segment reads the requests of Segment's tracking API, which RudderStack's clients send too.
package segment

import (
	"errors"
	"iter"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ErrMalformed is returned for a body that is not a JSON object, or for a batch that has no list of events.
var ErrMalformed = errors.New(`cannot read the JSON: send an object, which for a batch has the list "batch"`)

// MaxBatch is the maximum number of events in a request. Clients send a few thousand at most.
const MaxBatch = 100_000

// Request is a parsed request body. Its JSON is valid, but its events have not been validated yet.
type Request struct {
	// WriteKey is empty if the body has none.
	WriteKey string
	// Size is the length of the body in bytes.
	Size int

	whole, batch gjson.Result
	// Defaults for the events of a batch that do not have their own.
	sentAt, context gjson.Result
}

// Parse parses the body of a batch or of a single event. Invalid UTF-8 is replaced with U+FFFD, and NaN and Infinity with null, so
// that one bad event does not fail the whole batch.
func Parse(body []byte, isBatch bool) (*Request, error) {
	if !isValidJSON(body) {
		if body = serve.ReplaceNonFinite(body, "null"); !isValidJSON(body) {
			return nil, ErrMalformed
		}
	}

	text := string(body)
	if !utf8.Valid(body) { // validating is much faster than replacing
		text = strings.ToValidUTF8(text, "\uFFFD")
	}

	r := &Request{Size: len(body), whole: gjson.Parse(text)}
	if !r.whole.IsObject() {
		return nil, ErrMalformed
	}

	for name, value := range r.whole.ForEach {
		switch {
		case name.Str == "writeKey":
			r.WriteKey = value.Str
		case !isBatch:
		case name.Str == "batch":
			r.batch = value
		case name.Str == "sentAt":
			r.sentAt = value
		case name.Str == "context":
			r.context = value
		}
	}

	if isBatch && !r.batch.IsArray() {
		return nil, ErrMalformed
	}
	return r, nil
}

func isValidJSON(text jsontext.Value) bool {
	return text.IsValid(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
}

// Text returns the JSON of the request.
func (r *Request) Text() string { return r.whole.Raw }

// IsTooLong reports whether a batch has more than MaxBatch events.
func (r *Request) IsTooLong() bool {
	count := 0
	if len(r.batch.Raw) > 2*MaxBatch { // most batches are too small to need counting
		r.batch.ForEach(func(_, _ gjson.Result) bool {
			count++
			return count <= MaxBatch
		})
	}
	return count > MaxBatch
}

// messages yields the JSON of each event.
func (r *Request) messages() iter.Seq[gjson.Result] {
	return func(yield func(gjson.Result) bool) {
		if !r.batch.Exists() {
			yield(r.whole)
			return
		}
		r.batch.ForEach(func(_, message gjson.Result) bool { return yield(message) })
	}
}

// timeLayouts lists RFC 3339 and the nonstandard formats that clients send by mistake. Times without a zone are UTC.
var timeLayouts = [...]string{
	time.RFC3339, "2006-01-02T15:04:05Z0700", "2006-01-02T15:04:05Z07", "2006-01-02T15:04Z07:00", "2006-01-02T15:04:05",
	"2006-01-02 15:04:05Z07:00", "2006-01-02 15:04:05Z07", "2006-01-02 15:04:05 -0700", "2006-01-02 15:04:05 UTC", time.DateTime, time.DateOnly,
}

// parseTime returns milliseconds since 1970, within the years 1970 to 9999.
func parseTime(value gjson.Result) (ms int64, ok bool) {
	// Smaller numbers would be before 1973 in milliseconds, and are probably seconds.
	if value.Type == gjson.Number && value.Num >= 1e11 && value.Num <= serve.MaxTimestampMillis {
		return int64(value.Num), true
	}

	for i := 0; value.Str != "" && i < len(timeLayouts); i++ {
		if t, err := time.Parse(timeLayouts[i], value.Str); err == nil {
			return min(max(t.UnixMilli(), 0), serve.MaxTimestampMillis), true
		}
	}
	return 0, false
}

// isAbsent reports whether value is missing, null, an empty string, or Go's zero time, which Go clients send for an unset time.
func isAbsent(value gjson.Result) bool {
	return value.Type == gjson.Null || value.Raw == `""` || strings.HasPrefix(value.Str, "0001-01-01T00:00:00")
}

// The range of delays between sentAt and arrival that is attributed to delivery rather than to clock skew, in milliseconds.
const minDelivery, maxDelivery = -1000, 5 * 60 * 1000

// clockSkew returns by how many milliseconds the clock of a device is behind.
func clockSkew(sentAt gjson.Result, received int64) int64 {
	sent, ok := parseTime(sentAt)
	if delay := received - sent; ok && !isAbsent(sentAt) && (delay < minDelivery || delay > maxDelivery) {
		return delay
	}
	return 0
}
