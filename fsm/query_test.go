package fsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// The second test data type, eventLists, stores its lists as cached rows, emits an event for each append, and has a point
// query.
const (
	eventListType = 9
	opAppendEvent = 1
	opDeleteList  = 2
	opRejected    = 3
	opBroken      = 4
	opPointRead   = 64
)

func eventLists() Type {
	appendEvent := func(tx *Tx, req *appendRequest) (*numbers, error) {
		row, err := tx.Row([]byte(req.key), decodeNumbers)
		if err != nil {
			return nil, err
		}

		n, _ := row.(*numbers)
		if n == nil {
			n = &numbers{}
		}

		*n = append(*n, req.number)
		tx.PutRow([]byte(req.key), n)
		tx.Emit(fmt.Append(nil, req.key, req.number))
		return &numbers{}, nil
	}

	return Type{
		ID: eventListType, Name: "told",
		Ops: []Op{
			Command(opAppendEvent, "tell", appendEvent),
			Command(opDeleteList, "forget", func(tx *Tx, req *appendRequest) (*numbers, error) {
				tx.DeleteRow([]byte(req.key))
				return &numbers{}, nil
			}),
			Command(opRejected, "rejected", func(*Tx, *appendRequest) (*numbers, error) {
				return nil, Errorf(Conflict, "rejected")
			}),
			Command(opBroken, "broken", func(tx *Tx, _ *appendRequest) (*numbers, error) {
				tx.Emit([]byte("half"))
				return nil, errors.New("broken")
			}),
			PointOp(opPointRead, "ask", func(v *View, req *appendRequest) (*numbers, error) {
				row, err := v.Row([]byte(req.key), decodeNumbers)
				if err != nil {
					return nil, err
				}
				if row == nil {
					return nil, Errorf(NotFound, "no list %q", req.key)
				}
				return row.(*numbers), nil
			}),
		},
	}
}

func eventCall(op uint8, key string, number uint64) Call {
	req := appendRequest{key: key, number: number}
	return Call{Type: eventListType, Op: op, Body: req.Append(nil)}
}

// memoryFor returns a memory limit that fits two generations of the given number of small rows.
func memoryFor(rows int) int { return (2*rows*rowOverhead*4 + 2) / 3 }

// newEventHarness returns a harness with both test data types and a memory limit of about memory bytes.
func newEventHarness(t *testing.T, memory int) *harness {
	t.Helper()
	reg, err := New(lists(), eventLists())
	if err != nil {
		t.Fatal(err)
	}

	r := &harness{t: t, reg: reg.WithBudget(Budget{Memory: memory}), store: fsmtest.NewMemoryStore(), now: epoch}
	r.reopen()
	return r
}

// formatResult formats the result of a query, or "-" if the key was not found.
func (r *harness) formatResult(results []Result, err error) string {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
	if results[0].Code == NotFound {
		return "-"
	}

	row, err := decodeNumbers(results[0].Body)
	if err != nil {
		r.t.Fatal(err)
	}
	return fmt.Sprint(*row.(*numbers))
}

func (r *harness) queryMachine(key string) string {
	r.t.Helper()
	results, applied, err := r.m.Query([]Call{eventCall(opPointRead, key, 0)})
	if applied.Index != r.m.Applied().Index {
		r.t.Errorf("the query ran at index %d, want %d", applied.Index, r.m.Applied().Index)
	}
	return r.formatResult(results, err)
}

func (r *harness) queryStore(key string) string {
	r.t.Helper()
	results, _, err := r.reg.Query(r.store.View(), []Call{eventCall(opPointRead, key, 0)})
	return r.formatResult(results, err)
}

func TestPointQueriesSeeUnflushedChanges(t *testing.T) {
	r := newEventHarness(t, defaultMemory)
	expect := func(memory, store string) {
		t.Helper()
		if m, s := r.queryMachine("a"), r.queryStore("a"); m != memory || s != store {
			t.Errorf("the machine returns %s, want %s; the store has %s, want %s", m, memory, s, store)
		}
	}

	expect("-", "-")
	r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, "a", 1)}})
	expect("[1]", "-")
	r.flush()
	expect("[1]", "[1]")
	r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, "a", 2)}})
	expect("[1 2]", "[1]")
	r.reopen() // applies the log again
	expect("[1 2]", "[1]")
	r.frame(Frame{Calls: []Call{eventCall(opDeleteList, "a", 0)}})
	expect("-", "[1]")
	r.flush()
	expect("-", "-")
	r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, "a", 3)}})
	expect("[3]", "-")
}

func TestAllPointQueriesIsFalseForOtherCalls(t *testing.T) {
	reg := newEventHarness(t, defaultMemory).reg
	for name, test := range map[string]struct {
		calls []Call
		want  bool
	}{
		"a point query":         {[]Call{eventCall(opPointRead, "a", 0)}, true},
		"a query that iterates": {[]Call{call(opRead, "a", 0)}, false},
		"both":                  {[]Call{eventCall(opPointRead, "a", 0), call(opRead, "a", 0)}, false},
		"a command":             {[]Call{eventCall(opAppendEvent, "a", 0)}, false},
		"an unknown query":      {[]Call{{Type: eventListType, Op: 99}}, false},
		"an unknown type":       {[]Call{{Type: 99, Op: opPointRead}}, false},
		"two point queries":     {[]Call{eventCall(opPointRead, "a", 0), eventCall(opPointRead, "b", 0)}, true},
	} {
		if got := reg.AllPointQueries(test.calls); got != test.want {
			t.Errorf("%s: AllPointQueries returns %v, want %v", name, got, test.want)
		}
	}
}

// Queries add rows to the cache. They must keep it within its limits, even while many dirty rows are waiting to be written, and
// they must not evict those dirty rows.
func TestPointQueriesStayWithinTheMemoryLimit(t *testing.T) {
	r := newEventHarness(t, memoryFor(32))
	const keys = 500
	name := func(i int) string { return fmt.Sprint("key", i) }
	for i := range keys {
		r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, name(i), uint64(i))}})
	}

	r.flush()
	for round := range 3 {
		for i := range keys {
			if i%100 == 0 {
				r.frame(Frame{Calls: []Call{eventCall(opAppendEvent, name(i), uint64(round))}})
			}

			want := fmt.Sprintf("[%d", i)
			if got := r.queryMachine(name(i)); got[:len(want)] != want {
				t.Fatalf("%s is %s, want %s…", name(i), got, want)
			}

			if n, maxRows := len(r.m.rows.byID[eventListType].young.byKey)+len(r.m.rows.byID[eventListType].old.byKey), 2*32+1; n > maxRows {
				t.Fatalf("%d rows are kept, at most %d are allowed", n, maxRows)
			}
		}
	}

	r.flush()
	if got, want := r.queryStore(name(100)), "[100 0 1 2]"; got != want {
		t.Errorf("the store has %s, want %s", got, want)
	}
}

// events formats the events of an entry.
func events(out Outcome) string {
	text := ""
	for _, e := range out.Events {
		text += fmt.Sprintf("%d:%s ", e.Type, e.Body)
	}
	return text
}

func TestEventsAreEmittedOnceInLogOrder(t *testing.T) {
	r := newEventHarness(t, defaultMemory)
	frame := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 1000, Calls: []Call{eventCall(opAppendEvent, "a", 1), eventCall(opRejected, "", 0)}}

	out := r.apply(Entry{Frames: []Frame{{Calls: []Call{eventCall(opAppendEvent, "b", 2)}}, frame}})
	if got, want := events(out), "9:b2 9:a1 "; got != want {
		t.Errorf("got events %q, want %q", got, want)
	}

	if out := r.apply(Entry{Frames: []Frame{frame}}); !out.Frames[0].Replayed || len(out.Events) != 0 {
		t.Errorf("a retried frame was executed or emitted events: %+v", out)
	}

	r.append(Entry{Frames: []Frame{{Calls: []Call{eventCall(opAppendEvent, "c", 3)}}}})
	r.append(Entry{Frames: []Frame{{Calls: []Call{call(opAppend, "d", 4)}}}})
	r.append(Entry{Frames: []Frame{{Calls: []Call{eventCall(opAppendEvent, "e", 5)}}}})

	outs, err := r.m.Apply(r.log) // includes the first two again
	if err != nil {
		t.Fatal(err)
	}

	got := ""
	for _, out := range outs {
		got += events(out) + "| "
	}

	if want := "| | 9:c3 | | 9:e5 | "; got != want {
		t.Errorf("got events %q, want %q", got, want)
	}
}

// Events of an entry that failed must not appear in the next outcome.
func TestReloadDiscardsEvents(t *testing.T) {
	r := newEventHarness(t, defaultMemory)
	failingEntry := Entry{Time: epoch, Frames: []Frame{{Calls: []Call{eventCall(opAppendEvent, "a", 1), eventCall(opBroken, "", 0)}}}}
	if _, err := r.m.Apply([]LogEntry{{Index: 1, Term: 1, Data: failingEntry.Append(nil)}}); err == nil {
		t.Fatal("Apply did not return the command's error")
	}

	if _, _, err := r.m.Query([]Call{eventCall(opPointRead, "a", 0)}); err == nil {
		t.Error("a machine that has stopped still serves queries")
	}
	if err := r.m.Reload(); err != nil {
		t.Fatal(err)
	}
	if got, want := events(r.apply(Entry{Frames: []Frame{{Calls: []Call{eventCall(opAppendEvent, "b", 2)}}}})), "9:b2 "; got != want {
		t.Errorf("got events %q, want %q", got, want)
	}
}
