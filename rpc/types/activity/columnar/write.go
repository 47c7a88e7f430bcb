// Package columnar writes events as Parquet files, and reads single columns of them.
package columnar

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/compress/gzip"

	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// bloomBits is the number of Bloom filter bits per value, for a false positive rate of about 1 %.
const bloomBits = 10

// row is the Parquet schema of an event.Event. The ids are pointers because the library writes some empty strings in an optional
// column as values instead of nulls.
type row struct {
	MessageID   string  `parquet:"message_id"`
	Time        int64   `parquet:"time,timestamp(millisecond),delta,uncompressed"`
	DeviceTime  int64   `parquet:"device_time,timestamp(millisecond),delta,uncompressed"`
	Received    int64   `parquet:"received,timestamp(millisecond),delta,uncompressed"`
	Type        string  `parquet:"type,dict"`
	Name        string  `parquet:"event,dict"`
	UserID      *string `parquet:"user_id,dict"`
	AnonymousID *string `parquet:"anonymous_id,dict"`
	Path        string  `parquet:"path,dict"`
	Country     string  `parquet:"country,dict"`
	DeviceType  string  `parquet:"device,dict"`
	Browser     string  `parquet:"browser,dict"`
	Bot         bool    `parquet:"bot"`
	Properties  string  `parquet:"properties,json"`
}

func rowOf(e *event.Event) row {
	orNull := func(id *string) *string {
		if *id == "" {
			return nil
		}
		return id
	}

	return row{
		e.MessageID, e.Time, e.DeviceTime, e.Received, e.Type, e.Name, orNull(&e.UserID), orNull(&e.AnonymousID),
		e.Path, e.Country, e.DeviceType, e.Browser, e.Bot, e.Properties,
	}
}

// codec compresses with gzip. Zstandard is not an option: the library keeps its decoders in a global pool, and their channels break
// tests that run in virtual time.
type codec struct {
	gzip.Codec
	// huffmanOnly does not search for repeated sequences. For random ids, that is both faster and smaller.
	huffmanOnly gzip.Codec
}

// Encode implements compress.Codec.
func (c *codec) Encode(dst, src []byte) ([]byte, error) {
	const sampleSize = 4 << 10
	if len(src) < 4*sampleSize {
		return c.Codec.Encode(dst, src)
	}

	sample := src[len(src)-sampleSize:] // sample the end, because a Parquet page begins with its values' lengths
	usual, usualErr := c.Codec.Encode(nil, sample)
	plain, plainErr := c.huffmanOnly.Encode(nil, sample)
	if usualErr == nil && plainErr == nil && len(plain) <= len(usual) {
		return c.huffmanOnly.Encode(dst, src)
	}
	return c.Codec.Encode(dst, src)
}

// Writer encodes Parquet files. It is safe for concurrent use.
type Writer struct{ codec *codec }

// NewWriter returns a Writer.
func NewWriter() *Writer {
	return &Writer{&codec{gzip.Codec{Level: 3}, gzip.Codec{Level: gzip.HuffmanOnly}}}
}

// Events encodes the events, in order, as a file with one row group. It calls pause after each batch of rows, so that the
// caller can throttle the work.
func (w *Writer) Events(events []*event.Event, pause func()) ([]byte, error) {
	var file bytes.Buffer
	out := parquet.NewGenericWriter[row](&file, parquet.Compression(w.codec), parquet.SkipPageBounds("properties"),
		parquet.BloomFilters(parquet.SplitBlockFilter(bloomBits, "user_id"), parquet.SplitBlockFilter(bloomBits, "anonymous_id")))

	const rowsPerCall = 1024
	rows := make([]row, 0, min(len(events), rowsPerCall))
	for part := range slices.Chunk(events, rowsPerCall) {
		rows = rows[:0]
		for _, e := range part {
			rows = append(rows, rowOf(e))
		}

		if _, err := out.Write(rows); err != nil {
			return nil, fmt.Errorf("write a Parquet file: %w", err)
		}
		pause()
	}

	err := out.Close()
	return file.Bytes(), err
}

// Identity is a row of identities.parquet.
type Identity struct {
	AnonymousID string `parquet:"anonymous_id"`
	UserID      string `parquet:"user_id"`
	// Time is when the user first identified with the anonymous id.
	Time int64 `parquet:"time,timestamp(millisecond)"`
}

// Identities encodes rows as a Parquet file.
func (w *Writer) Identities(rows []Identity) ([]byte, error) {
	var file bytes.Buffer
	err := parquet.Write(&file, rows, parquet.Compression(w.codec))
	return file.Bytes(), err
}
