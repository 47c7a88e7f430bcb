package fsm

import (
	"fmt"
	"testing"

	"pgregory.net/rapid"
)

// Whenever Machine.NeedsFlush returns false, a scan of the store must return the same result as a query of the machine.
// The smaller of the two memory limits causes evictions, so the test also shows that the cache never reports a stored row as
// absent.
func TestAScanNeedsAFlushOnlyAfterChangesOfItsOwnType(t *testing.T) {
	// The property below would be trivially true if NeedsFlush always returned true. Rule that out first.
	r := newEventHarness(t, memoryFor(1000))
	r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, "a", 1)}})
	r.flush()
	r.frame(Frame{Calls: []Call{call(opAppendRow, "other", 1)}})
	if r.m.unflushedBytes == 0 || r.m.NeedsFlush([]Call{eventCall(opPointRead, "a", 0)}) {
		t.Error("a scan needs a flush after a change of another type")
	}

	rapid.Check(t, func(rt *rapid.T) {
		r := newEventHarness(t, memoryFor(rapid.SampledFrom([]int{4, 1000}).Draw(rt, "rows")))
		model := make(map[string][]uint64)
		key := rapid.StringMatching(`[a-l]`)
		rt.Repeat(map[string]func(*rapid.T){
			"tell": func(rt *rapid.T) {
				k := key.Draw(rt, "key")
				r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, k, 1)}})
				model[k] = append(model[k], 1)
			},
			"forget": func(rt *rapid.T) {
				k := key.Draw(rt, "key")
				r.frame(Frame{Calls: []Call{eventCall(opDeleteList, k, 0)}})
				delete(model, k)
			},
			"change another type": func(*rapid.T) { r.frame(Frame{Calls: []Call{call(opAppendRow, "other", 1)}}) },
			"flush":               func(*rapid.T) { r.flush() },
			"restart":             func(*rapid.T) { r.reopen() },
			"read": func(rt *rapid.T) {
				k := key.Draw(rt, "key")
				want := "-"
				if model[k] != nil {
					want = fmt.Sprint(model[k])
				}

				if got := r.queryMachine(k); got != want {
					rt.Fatalf("%s is %s in memory, want %s", k, got, want)
				}

				calls := []Call{eventCall(opPointRead, k, 0)}
				if r.m.NeedsFlush(calls) {
					return
				}

				results, at, err := r.reg.Scan(r.store.View(), r.m.Applied(), calls)
				if got := r.formatResult(results, err); got != want || at.Index != r.m.Applied().Index {
					rt.Fatalf("a scan finds %s at entry %d, want %s at %d", got, at.Index, want, r.m.Applied().Index)
				}
			},
		})
	})
}

func TestRowCreatedAndDeletedBetweenFlushesIsNotWritten(t *testing.T) {
	c := newRowCache([]rowShare{{eventListType, 1 << 20}})
	c.types[0].allCached = true
	key := []byte{eventListType, 'a'}

	row := &numbers{1}
	var written writeCount
	for i, step := range []struct {
		rows []Row
		want writeCount
	}{{[]Row{row, nil}, 0}, {[]Row{row}, 1}, {[]Row{nil, row, nil}, 2}, {[]Row{row, nil}, 2}} {
		for _, row := range step.rows {
			c.put(key, row)
		}
		if c.flush(&c.types[0], &written); written != step.want {
			t.Errorf("step %d: %d writes so far, want %d", i, written, step.want)
		}
	}
}

type writeCount int

func (w *writeCount) Set(_, _ []byte) { *w++ }
func (w *writeCount) Delete([]byte)   { *w++ }
