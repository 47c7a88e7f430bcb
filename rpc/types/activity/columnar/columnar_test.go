package columnar

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// The events fill several pages of each column, some of them only with nulls.
func TestAFileGivesBackItsEventsAndKnowsItsIDs(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	events := make([]*event.Event, 150_000)
	for i := range events {
		e := &event.Event{MessageID: fmt.Sprint(i), Time: rng.Int64N(1 << 41), Received: int64(i), Bot: rng.IntN(3) == 0, Properties: "{}"}
		if e.AnonymousID = fmt.Sprint("d", i/3); i > 100_000 && rng.IntN(2) == 0 {
			e.UserID, e.AnonymousID, e.Path, e.Properties = fmt.Sprint("u", rng.IntN(999)), "", "/", fmt.Sprintf(`{"n":%d}`, i)
		}
		events[i] = e
	}
	for _, part := range [][]*event.Event{events, events[:1]} {
		data, err := NewWriter().Events(part)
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
		rows := 0
		for e := range table.All() {
			if *e != *part[rows] {
				t.Fatalf("row %d: got %+v, want %+v", rows, e, part[rows])
			}
			rows++
		}
		has, _ := f.MayHave([]string{"other", part[len(part)-1].DeviceID()})
		mistaken := 0
		for i := range 1000 {
			if mayHave, _ := f.MayHave([]string{fmt.Sprint("other", i)}); mayHave {
				mistaken++
			}
		}
		if rows != len(part) || !has || mistaken > 100 {
			t.Errorf("got %d of %d rows; it may have an own id: %v, and %d of 1,000 others", rows, len(part), has, mistaken)
		}
	}
}
