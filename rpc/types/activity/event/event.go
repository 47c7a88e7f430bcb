// Package event defines the stored form of an event and its encoding in pages. A page is the events stored by one command.
package event

import (
	"cmp"
	"encoding/binary"
	"errors"
	"strings"

	"github.com/klauspost/compress/zstd"
)

// The types of events.
const (
	Track    = "track"
	Page     = "page"
	Screen   = "screen"
	Identify = "identify"
	Group    = "group"
	Alias    = "alias"
)

// NoProperties is the value of Event.Properties if there are none.
const NoProperties = "{}"

// Event has a field for each column. Times are milliseconds since 1970, and strings are UTF-8.
type Event struct {
	MessageID string
	// Time is DeviceTime corrected for the device's clock skew.
	Time       int64
	DeviceTime int64
	Received   int64
	Type       string
	// Name is the event name for Track events, and equals the type for all others.
	Name string
	// An event has at least one of the two ids.
	UserID      string
	AnonymousID string
	Path        string
	Country     string
	// DeviceType is desktop, mobile, tablet, tv, bot or empty.
	DeviceType string
	Browser    string
	Bot        bool
	// Properties is an object in JSON.
	Properties string
}

// DeviceID returns the id by which events are partitioned and grouped into sessions.
func (e *Event) DeviceID() string { return cmp.Or(e.AnonymousID, e.UserID) }

// Identifies reports whether the event links its anonymous id to a user.
func (e *Event) Identifies() bool {
	return (e.Type == Identify || e.Type == Alias) && e.UserID != "" && e.AnonymousID != "" && e.UserID != e.AnonymousID
}

// texts returns pointers to the string fields, in the order in which they are encoded.
func (e *Event) texts() [10]*string {
	return [...]*string{&e.MessageID, &e.Type, &e.Name, &e.UserID, &e.AnonymousID, &e.Path, &e.Country, &e.DeviceType, &e.Browser, &e.Properties}
}

// Clone returns a copy whose strings do not keep a whole page or column in memory.
func (e *Event) Clone() *Event {
	own := *e
	for _, text := range own.texts() {
		*text = strings.Clone(*text)
	}
	return &own
}

// Size returns about how many bytes Append adds.
func (e *Event) Size() int {
	size := 24
	for _, text := range e.texts() {
		size += len(*text)
	}
	return size
}

// Append appends the event's binary encoding to dst.
func (e *Event) Append(dst []byte) []byte {
	dst = binary.AppendVarint(dst, e.Received)
	dst = binary.AppendVarint(dst, e.Received-e.Time)
	dst = binary.AppendVarint(dst, e.Time-e.DeviceTime)
	bot := int64(0)

	if e.Bot {
		bot = 1
	}

	dst = binary.AppendVarint(dst, bot)
	for _, text := range e.texts() {
		dst = append(binary.AppendVarint(dst, int64(len(*text))), *text...)
	}
	return dst
}

var errDamaged = errors.New("a page of events is damaged")

// decode appends the events encoded in raw. Their strings all share one copy of raw.
func decode(events []Event, raw []byte) ([]Event, error) {
	all := string(raw)
	at := 0
	isValid := true
	number := func() int64 {
		value, n := binary.Varint(raw[at:])
		at += max(n, 0)
		isValid = isValid && n > 0
		return value
	}

	for at < len(raw) {
		e := Event{Received: number()}
		e.Time = e.Received - number()
		e.DeviceTime = e.Time - number()
		e.Bot = number() == 1

		for _, text := range e.texts() {
			size := number()
			if !isValid || size < 0 || size > int64(len(raw)-at) {
				return nil, errDamaged
			}
			*text, at = all[at:at+int(size)], at+int(size)
		}
		events = append(events, e)
	}

	return events, nil
}

// pageFormat is the first byte of a page. The encodings of its events follow, compressed with Zstandard.
const pageFormat = 1

// maxPage is an upper bound on the uncompressed size of a page, in bytes.
const maxPage = 1 << 20

// Codec encodes and decodes pages. It has no goroutines, and is safe for concurrent use.
type Codec struct {
	encoder *zstd.Encoder
	decoder *zstd.Decoder
}

// NewCodec returns a Codec.
func NewCodec() (*Codec, error) {
	const concurrency = 2 // kept low, because each concurrent encoder or decoder allocates its own tables
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(concurrency), zstd.WithWindowSize(maxPage/8))
	if err != nil {
		return nil, err
	}

	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(concurrency), zstd.WithDecoderMaxMemory(maxPage))
	return &Codec{encoder, decoder}, err
}

// FlushCost returns the cost of flushing a page whose events have rawSize bytes. The fixed overhead accounts for reading the page's
// row.
func FlushCost(rawSize int) int { return rawSize + 256 }

// EncodePage returns the page for events that Append has encoded.
func (c *Codec) EncodePage(raw []byte) []byte { return c.encoder.EncodeAll(raw, []byte{pageFormat}) }

// DecodePage appends the events of a page to events. weight is the page's FlushCost.
func (c *Codec) DecodePage(events []Event, page []byte) (_ []Event, weight int, _ error) {
	if len(page) == 0 || page[0] != pageFormat {
		return nil, 0, errDamaged
	}

	raw, err := c.decoder.DecodeAll(page[1:], nil)
	if err != nil || len(raw) == 0 {
		return nil, 0, errors.Join(errDamaged, err)
	}

	events, err = decode(events, raw)
	return events, FlushCost(len(raw)), err
}
