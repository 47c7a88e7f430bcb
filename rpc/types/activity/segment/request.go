// Package segment reads the requests of Segment's tracking API, which RudderStack's clients send too.
package segment

import (
	"errors"
	"iter"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ErrUnreadable is the error for a body that is no object in JSON, or a batch without its list.
var ErrUnreadable = errors.New(`cannot read the JSON: send an object, which for a batch has the list "batch"`)

// Request is a body with valid JSON. Its events may still be unusable.
type Request struct {
	// WriteKey is empty if the body has none.
	WriteKey string

	whole, batch gjson.Result
	// The events of a batch have these unless they have their own.
	sentAt, context gjson.Result
}

// Parse reads the body of a batch, or of a single event. Invalid characters are replaced, so that they cost no other event.
func Parse(body []byte, isBatch bool) (*Request, error) {
	if !jsontext.Value(body).IsValid(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)) {
		return nil, ErrUnreadable
	}
	r := &Request{whole: gjson.Parse(strings.ToValidUTF8(string(body), "\uFFFD"))}
	if !r.whole.IsObject() {
		return nil, ErrUnreadable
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
		return nil, ErrUnreadable
	}
	return r, nil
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

// timeLayouts has RFC 3339, and what clients send by mistake. Times without a zone are UTC.
var timeLayouts = [...]string{time.RFC3339, "2006-01-02T15:04:05Z0700", "2006-01-02 15:04:05Z07:00", "2006-01-02T15:04:05", time.DateTime, time.DateOnly}

// parseTime returns milliseconds since 1970, within the years 1970 to 9999.
func parseTime(value gjson.Result) (ms int64, ok bool) {
	if value.Str == "" {
		return 0, false
	}
	for _, layout := range timeLayouts {
		if t, err := time.Parse(layout, value.Str); err == nil {
			return min(max(t.UnixMilli(), 0), serve.LastMoment), true
		}
	}
	return 0, false
}

// The delays between sentAt and the arrival that are taken for the time of delivery, in milliseconds.
const minDelivery, maxDelivery = -1000, 5 * 60 * 1000

// clockError returns by how many milliseconds the clock of a device is behind.
func clockError(sentAt gjson.Result, received int64) int64 {
	sent, ok := parseTime(sentAt)
	if delay := received - sent; ok && (delay < minDelivery || delay > maxDelivery) {
		return delay
	}
	return 0
}
