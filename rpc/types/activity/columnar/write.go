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

// bloomBits is the size of a Bloom filter for each value. It gives about 1 % of false positives.
const bloomBits = 10

// Writer makes files. It is safe for concurrent use.
type Writer struct {
	// The library keeps its decoders for Zstandard in a global pool. They have channels, so they fail in virtual time.
	codec *gzip.Codec
}

// NewWriter returns a Writer.
func NewWriter() *Writer { return &Writer{&gzip.Codec{Level: 3}} }

// Events returns a file with one row group that has the events in their order.
func (w *Writer) Events(events []*event.Event) ([]byte, error) {
	var file bytes.Buffer
	out := parquet.NewGenericWriter[event.Event](&file, parquet.Compression(w.codec), parquet.SkipPageBounds("properties"),
		parquet.BloomFilters(parquet.SplitBlockFilter(bloomBits, "user_id"), parquet.SplitBlockFilter(bloomBits, "anonymous_id")))
	const rowsPerCall = 1024
	rows := make([]event.Event, 0, min(len(events), rowsPerCall))
	for part := range slices.Chunk(events, rowsPerCall) {
		rows = rows[:0]
		for _, e := range part {
			rows = append(rows, *e)
		}
		if _, err := out.Write(rows); err != nil {
			return nil, fmt.Errorf("write a Parquet file: %w", err)
		}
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

// Identities returns a file with these rows.
func (w *Writer) Identities(rows []Identity) ([]byte, error) {
	var file bytes.Buffer
	err := parquet.Write(&file, rows, parquet.Compression(w.codec))
	return file.Bytes(), err
}
