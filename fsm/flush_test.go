package fsm

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// A flush freezes the changed rows and then encodes them a few at a time, while commands change other rows. The store must still
// hold the state at its applied index, and commands and queries must see the newest state.
func TestStoreIsConsistentWhileRowsAreWrittenInSteps(t *testing.T) {
	runs := 0
	partialFlushes := 0
	rapid.Check(t, func(rt *rapid.T) {
		r := newEventHarness(t, rapid.SampledFrom([]int{defaultMemory, memoryFor(8), memoryFor(2), 1}).Draw(rt, "memory"))
		keys := []string{"a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s", "t"}
		state := map[string][]uint64{} // the expected rows of the eventLists type
		rows := map[string]bool{}      // keys of the list type, which opCount counts
		stateAtIndex := []map[string][]uint64{{}}

		show := func(numbers []uint64) string {
			if numbers == nil {
				return "-"
			}
			return fmt.Sprint(numbers)
		}

		runs++
		for i := range rapid.IntRange(1, 150).Draw(rt, "steps") {
			key := rapid.SampledFrom(keys).Draw(rt, "key")
			switch rapid.SampledFrom([]string{"tell", "tell", "tell", "forget", "append", "count", "ask", "flush", "restart"}).Draw(rt, "step") {
			case "tell":
				r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, key, uint64(i))}})
				state[key] = append(slices.Clone(state[key]), uint64(i))
			case "forget":
				r.frame(Frame{Calls: []Call{eventCall(opDeleteList, key, 0)}})
				delete(state, key)
			case "append":
				r.frame(Frame{Calls: []Call{call(opAppendRow, key, uint64(i))}})
				rows[key] = true
			case "count":
				if got := r.frame(Frame{Calls: []Call{call(opCount, "", 0)}}).Results[0].Body; string(got) != string([]byte{byte(len(rows))}) {
					rt.Fatalf("opCount returned %v, want %d rows", got, len(rows))
				}
			case "ask":
				if got := r.queryMachine(key); got != show(state[key]) {
					rt.Fatalf("%s is %s, want %s", key, got, show(state[key]))
				}
				continue
			case "flush":
				r.flush()
				continue
			case "restart":
				r.reopen()
				continue
			}

			stateAtIndex = append(stateAtIndex, maps.Clone(state))
			bytes := 0
			young := &r.m.rows.byID[eventListType].young
			for _, row := range young.byKey {
				bytes += rowOverhead + row.size
			}

			if bytes != young.bytes {
				rt.Fatalf("the rows in the cache's young generation total %d bytes, but the cache's byte count is %d", bytes, young.bytes)
			}
			if r.m.frozenBatch != nil && frozenRows(r.m) > 0 {
				partialFlushes++
			}

			stored := &harness{t: t, reg: r.reg, store: &fsmtest.MemoryStore{Keys: r.store.Keys}}
			applied, err := ReadApplied(stored.store.View())
			if err != nil {
				rt.Fatal(err)
			}

			for _, key := range keys {
				if got, want := stored.queryStore(key), show(stateAtIndex[applied.Index][key]); got != want {
					rt.Fatalf("the store is at entry %d of %d and has %[3]s = %[4]s, want %[5]s", applied.Index, len(stateAtIndex)-1, key, got, want)
				}
			}
		}
	})

	if runs >= 20 && partialFlushes < runs { // fewer runs happen while rapid replays a failure
		t.Errorf("in %d runs, only %d entries were applied during a partial flush: too few to test it", runs, partialFlushes)
	}
}

// Applying an entry encodes only a few of the rows that await a flush, so no entry waits for all of them.
func TestApplyEncodesFewRowsAtATime(t *testing.T) {
	r := newHarness(t)
	for i := range 2 * minEncoded {
		r.frame(Frame{Calls: []Call{call(opAppendRow, fmt.Sprint(i), 1)}})
	}

	if err := r.m.beginFlush(); err != nil {
		t.Fatal(err)
	}

	for i, left := range []int{minEncoded, 0} {
		if r.m.frozenBatch == nil {
			t.Fatalf("all rows are written after %d entries", i)
		}
		r.frame(Frame{Calls: []Call{call(opAppendRow, "next", 1)}})
		if got := frozenRows(r.m); got != left {
			t.Errorf("after %d entries %d rows are frozen, want %d", i+1, got, left)
		}
	}

	if r.m.frozenBatch != nil || len(r.store.Keys) != 2*minEncoded+1 {
		t.Errorf("%d keys are written, want %d rows and the applied index", len(r.store.Keys), 2*minEncoded)
	}

	// Flush must write all rows at once.
	if err := r.m.beginFlush(); err != nil {
		t.Fatal(err)
	}

	r.frame(Frame{Calls: []Call{call(opReject, "", 0)}})
	r.flush()
	if got, want := r.list("rnext"), "[1 1]"; r.m.frozenBatch != nil || got != want {
		t.Errorf("after a flush the last row is %s, want %s", got, want)
	}
}

// Applying an entry that changes n rows also encodes at least n frozen rows, so that flushing keeps up with the changes.
func TestEncodingKeepsUpWithChanges(t *testing.T) {
	r := newHarness(t)
	change := func(from, n int) {
		t.Helper()
		e := Entry{}
		for ; n > 0; n -= 64 {
			f := Frame{}
			for i := range 64 {
				f.Calls = append(f.Calls, call(opAppendRow, fmt.Sprint(from+n-i), 1))
			}
			e.Frames = append(e.Frames, f)
		}

		r.apply(e)
	}

	const rows = 16 * minEncoded
	change(0, rows)
	if err := r.m.beginFlush(); err != nil {
		t.Fatal(err)
	}

	for i := range 4 {
		if r.m.frozenBatch == nil {
			t.Fatalf("all rows are written after %d entries", i)
		}
		change(rows*(1+i), rows/8)
	}

	if r.m.frozenBatch != nil {
		t.Errorf("after half as many changes, %d of %d rows are still frozen", frozenRows(r.m), rows)
	}
}

// Rows that queries load into the cache must not evict dirty rows.
func TestQueriesDoNotEvictDirtyRows(t *testing.T) {
	r := newEventHarness(t, memoryFor(8))
	name := func(i int) string { return fmt.Sprint("key", i) }
	const stored, fresh = 40, 8
	for i := range stored {
		r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, name(i), 1)}})
	}

	r.flush()
	var calls []Call
	for i := range fresh {
		calls = append(calls, eventCall(opAppendEvent, name(stored+i), 1))
	}

	r.frame(Frame{Calls: calls})
	if waiting := frozenRows(r.m); waiting != fresh {
		t.Fatalf("%d rows are frozen, want %d", waiting, fresh)
	}

	for i := range stored + fresh {
		if got := r.queryMachine(name(i)); got != "[1]" {
			t.Errorf("%s is %s, want [1]", name(i), got)
		}
	}
}

// When a snapshot replaces the state, frozen rows belong to the old state and must not be written.
func TestReloadDiscardsFrozenRows(t *testing.T) {
	r := newEventHarness(t, defaultMemory)
	r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, "a", 1)}})
	if err := r.m.beginFlush(); err != nil {
		t.Fatal(err)
	}

	if err := r.m.Wait(); err != nil {
		t.Fatal(err)
	}
	if err := r.m.Reload(); err != nil {
		t.Fatal(err)
	}

	r.flush()
	if len(r.store.Keys) != 0 || r.m.Applied().Index != 0 || r.queryMachine("a") != "-" {
		t.Errorf("after Reload the store has %v, and the applied index is %d", r.store.Keys, r.m.Applied().Index)
	}
}

// unreadableStore is a store whose reads fail.
type unreadableStore struct{ *fsmtest.MemoryStore }

func (s unreadableStore) View() kv.View { return unreadableView{s.MemoryStore.View()} }

type unreadableView struct{ kv.View }

func (unreadableView) Get([]byte) ([]byte, error) { return nil, errors.New("unreadable") }

// If the new state cannot be read, no part of the old state may be written over it.
func TestNothingIsWrittenAfterFailedReload(t *testing.T) {
	r := newEventHarness(t, defaultMemory)
	r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, "a", 1)}})
	if err := r.m.beginFlush(); err != nil {
		t.Fatal(err)
	}

	r.m.store = unreadableStore{r.store}
	if err := r.m.Reload(); err == nil {
		t.Fatal("Reload succeeded on an unreadable store")
	}

	if err := r.m.Flush(); err == nil || len(r.store.Keys) != 0 {
		t.Errorf("Flush returned %v, and the store has %v", err, r.store.Keys)
	}
	if _, err := r.m.Apply(r.log); err == nil {
		t.Error("Apply succeeded after a failed Reload")
	}

	r.m.store = r.store
	if err := r.m.Reload(); err != nil {
		t.Fatal(err)
	}

	if _, err := r.m.Apply(r.log); err != nil {
		t.Errorf("Apply after a successful Reload: %v", err)
	}
}

func frozenRows(m *Machine) (n int) {
	for i := range m.rows.types {
		n += len(m.rows.types[i].frozen)
	}
	return n
}
