package blobs

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

const testType = 1

// lastResult applies calls to an empty shard at the given feature level, and returns the result of the last call.
func lastResult(t *testing.T, level int, calls ...fsm.Call) fsm.Result {
	t.Helper()
	registry, err := fsm.New(fsm.Type{
		ID: testType, Name: "test", Ops: Ops(), Sweep: Sweep,
		Slot:      func(key, _ []byte) (uint16, bool) { return RowSlot(key), true },
		CallSlots: func(_ uint8, request any) (fsm.SlotRange, bool) { return Touches(request) },
		Load:      func(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error { return Load(tx, key, value) },
	})
	if err != nil {
		t.Fatal(err)
	}
	m, err := fsm.Open(registry, fsmtest.NewMemoryStore())
	if err != nil {
		t.Fatal(err)
	}

	entry := fsm.Entry{Time: 1, Level: level, Frames: []fsm.Frame{{Calls: calls}}}
	outcomes, err := m.Apply([]fsm.LogEntry{{Index: 1, Data: entry.Append(nil)}})
	if err != nil {
		t.Fatal(err)
	}
	return outcomes[0].Frames[0].Results[len(calls)-1]
}

func TestBlobValidationDependsOnFeatureLevel(t *testing.T) {
	const current, older = fsm.IsolationLevel, fsm.IsolationLevel - 1
	ofSize := func(size uint32) *state.Record {
		return &state.Record{Size: size, Checksums: make([]uint32, BlockCount(size)), InBucket: true}
	}

	for name, test := range map[string]struct {
		record            *state.Record
		level             int
		written, restored bool // whether each operation should succeed
	}{
		"the largest blob":                      {ofSize(MaxSize), current, true, true},
		"a larger one, from an older release":   {ofSize(MaxSize + 1), current, false, true},
		"a larger one, as older replicas do it": {ofSize(MaxSize + 1), older, true, false},
		"missing checksums":                     {&state.Record{Size: 1, InBucket: true}, current, false, false},
	} {
		id := make([]byte, IDSize)
		write, _ := (&state.Write{Blob: id, Record: test.record}).MarshalVT()
		if err := lastResult(t, test.level, fsm.Call{Type: testType, Op: OpWrite, Body: write}).Err(); (err == nil) != test.written {
			t.Errorf("%s: writing returned %v, want success: %v", name, err, test.written)
		}

		row, _ := test.record.MarshalVT()
		step := fsm.Restore{Attempt: 1, Types: []uint8{testType}}.Append(nil)
		load := fsm.Load{Attempt: 1, Number: 1, Rows: fsm.AppendRow(nil, append([]byte{testType, records.Prefix}, id...), row)}
		result := lastResult(t, test.level, fsm.Call{Op: fsm.OpBeginRestore, Body: step}, fsm.Call{Op: fsm.OpClear, Body: step}, load.Call())
		if err := result.Err(); (err == nil) != test.restored {
			t.Errorf("%s: restoring returned %v, want success: %v", name, err, test.restored)
		}
	}
}
