package columnar

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/parquet-go/parquet-go"

	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// There are enough events to fill several Parquet pages per column. Some of those pages contain only nulls.
func TestAFileGivesBackItsEventsAndKnowsItsIDs(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	events := make([]*event.Event, 150_000)
	for i := range events {
		e := &event.Event{MessageID: fmt.Sprint(i), Time: rng.Int64N(1 << 41), Received: int64(i), Bot: rng.IntN(3) == 0, Properties: "{}"}
		if e.AnonymousID = fmt.Sprint("d", i/3); i > 100_000 && i/10*7919%13 < 6 {
			e.UserID, e.AnonymousID, e.Path, e.Properties = fmt.Sprint("u", rng.IntN(999)), "", "/", fmt.Sprintf(`{"n":%d}`, i)
		}
		events[i] = e
	}

	for _, part := range [][]*event.Event{events, events[:1]} {
		data, err := NewWriter().Events(part, func() {})
		if err != nil {
			t.Fatal(err)
		}

		f, err := Open(bytes.NewReader(data), int64(len(data)))
		if err != nil {
			t.Fatal(err)
		}

		table, err := f.Read(event.All)
		if err != nil {
			t.Fatal(err)
		}

		expectNulls(t, f, part)
		rows := 0
		for e := range table.All() {
			if *e != *part[rows] {
				t.Fatalf("row %d: got %+v, want %+v", rows, e, part[rows])
			}
			rows++
		}

		has, _ := f.MayContain([]string{"other", part[len(part)-1].DeviceID()})
		falsePositives := 0
		for i := range 1000 {
			if mayHave, _ := f.MayContain([]string{fmt.Sprint("other", i)}); mayHave {
				falsePositives++
			}
		}

		if rows != len(part) || !has || falsePositives > 100 {
			t.Errorf("got %d of %d rows; MayContain(stored ID) = %v, want true; %d false positives in 1,000, want at most 100", rows, len(part), has, falsePositives)
		}
	}
}

// expectNulls checks that missing IDs are stored as null rather than as empty strings. Only external Parquet readers see the
// difference.
func expectNulls(t *testing.T, f *File, events []*event.Event) {
	for i, name := range event.ColumnNames() {
		missing := int64(0)
		for _, e := range events {
			if column := event.Columns(1 << i); column&event.IDColumns != 0 && *e.StringField(column) == "" {
				missing++
			}
		}

		chunk, field := f.chunks[i].(*parquet.FileColumnChunk), parquet.SchemaOf(row{}).Fields()[i]
		if chunk.NullCount() != missing || field.Name() != name {
			t.Errorf("the column %s has %d nulls, want %s with %d", field.Name(), chunk.NullCount(), name, missing)
		}
	}
}
