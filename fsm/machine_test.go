package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// The data type of these tests stores a list of numbers for each key, in the order in which they were appended. A test can
// therefore detect whether an effect is missing, repeated or out of order.
const (
	listType    = 7
	opAppend    = 1 // appends a number to a key's list; a new list may get a TTL
	opReject    = 2 // is rejected without effect
	opBreak     = 3 // fails with an error that is not an *Error
	opAppendRow = 4 // like opAppend, but uses the machine's row cache
	opCount     = 5 // returns the number of keys, by iterating
	opRead      = 64
)

// appendRequest is the request of all operations. It is encoded as the key's length, the key, the number and the
// lifetime.
type appendRequest struct {
	key    string
	number uint64
	ttl    uint64
}

func (req *appendRequest) Append(dst []byte) []byte {
	dst = wire.AppendText(dst, req.key)
	return binary.AppendUvarint(binary.AppendUvarint(dst, req.number), req.ttl)
}

func (req *appendRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.key, req.number, req.ttl = d.Text(), d.Uvarint(), d.Uvarint()
	return d.Finish("append")
}

// numbers is a list, used as stored value, response and row.
type numbers []uint64

func (n *numbers) Append(dst []byte) []byte {
	for _, v := range *n {
		dst = binary.AppendUvarint(dst, v)
	}
	return dst
}

func decodeNumbers(b []byte) (Row, error) {
	d := wire.NewDecoder(b)
	n := numbers{}
	for len(d.Rest()) > 0 {
		n = append(n, d.Uvarint())
	}
	return &n, d.Finish("list")
}

func lists() Type {
	appendDirect := func(tx *Tx, req *appendRequest) (*numbers, error) {
		old, err := tx.Get([]byte(req.key))
		if err != nil && !errors.Is(err, kv.ErrNotFound) {
			return nil, err
		}
		if len(old) == 0 && req.ttl > 0 {
			tx.ExpireAt([]byte(req.key), tx.Now()+Time(req.ttl))
		}

		tx.Set([]byte(req.key), binary.AppendUvarint(bytes.Clone(old), req.number))
		return &numbers{uint64(len(old)) + 1}, nil
	}

	appendCached := func(tx *Tx, req *appendRequest) (*numbers, error) {
		row, err := tx.Row([]byte("r"+req.key), decodeNumbers)
		if err != nil {
			return nil, err
		}

		n, _ := row.(*numbers)
		if n == nil {
			n = &numbers{}
		}

		*n = append(*n, req.number)
		tx.PutRow([]byte("r"+req.key), n)
		return &numbers{uint64(len(*n))}, nil
	}

	count := func(tx *Tx, _ *appendRequest) (*numbers, error) {
		it, err := tx.Iter(nil, nil)
		if err != nil {
			return nil, err
		}
		defer it.Close()

		n := uint64(0)
		for it.Next() {
			n++
		}
		return &numbers{n}, it.Err()
	}

	return Type{
		ID: listType, Name: "list",
		Ops: []Op{
			Command(opAppend, "append", appendDirect),
			Command(opReject, "reject", func(*Tx, *appendRequest) (*numbers, error) {
				return nil, Errorf(Conflict, "rejected")
			}),
			Command(opBreak, "break", func(*Tx, *appendRequest) (*numbers, error) {
				return nil, errors.New("broken")
			}),
			Command(opAppendRow, "append_row", appendCached),
			Command(opCount, "count", count),
			QueryOp(opRead, "read", func(v *View, req *appendRequest) (*numbers, error) {
				value, err := v.Get([]byte(req.key))
				if errors.Is(err, kv.ErrNotFound) {
					return nil, Errorf(NotFound, "no list %q", req.key)
				}
				if err != nil {
					return nil, err
				}

				row, err := decodeNumbers(value)
				n, _ := row.(*numbers)
				return n, err
			}),
		},
		Sweep: func(tx *Tx, key []byte) error {
			tx.Delete(key)
			return nil
		},
	}
}

func call(op uint8, key string, number uint64) Call {
	req := appendRequest{key: key, number: number}
	return Call{Type: listType, Op: op, Body: req.Append(nil)}
}

func expiringAppend(key string, number, ttl uint64) Call {
	req := appendRequest{key: key, number: number, ttl: ttl}
	return Call{Type: listType, Op: opAppend, Body: req.Append(nil)}
}

// harness drives a Machine without Raft: it holds the machine, its store, its log and a manual clock.
type harness struct {
	t     testing.TB
	reg   *Registry
	store *fsmtest.MemoryStore
	m     *Machine
	log   []LogEntry
	now   Time
}

const epoch Time = 1_700_000_000_000

func newHarness(t testing.TB) *harness {
	t.Helper()
	reg, err := New(lists())
	if err != nil {
		t.Fatal(err)
	}

	r := &harness{t: t, reg: reg, store: fsmtest.NewMemoryStore(), now: epoch}
	r.reopen()
	return r
}

// reopen opens a machine on the store, as after a crash, and applies the log again.
func (r *harness) reopen() {
	r.t.Helper()
	m, err := Open(r.reg, r.store)
	if err != nil {
		r.t.Fatal(err)
	}

	r.m = m
	if _, err := m.Apply(r.log); err != nil {
		r.t.Fatal(err)
	}
}

func (r *harness) append(e Entry) {
	e.Time = r.now
	if e.Kind == Commands || e.Kind == Sweep {
		e.Level = cmp.Or(e.Level, Level)
	}
	r.log = append(r.log, LogEntry{Index: uint64(len(r.log) + 1), Term: 1, Data: e.Append(nil)})
}

func (r *harness) apply(e Entry) Outcome {
	r.t.Helper()
	r.append(e)
	outs, err := r.m.Apply(r.log[len(r.log)-1:])
	if err != nil {
		r.t.Fatal(err)
	}
	return outs[0]
}

func (r *harness) frame(f Frame) FrameOutcome {
	r.t.Helper()
	return r.apply(Entry{Frames: []Frame{f}}).Frames[0]
}

func (r *harness) flush() {
	r.t.Helper()
	if err := r.m.Flush(); err != nil {
		r.t.Fatal(err)
	}
}

// list returns the stored list of a key, or "-" if there is none.
func (r *harness) list(key string) string {
	r.t.Helper()
	r.flush()
	req := appendRequest{key: key}
	results, _, err := r.reg.Query(r.store.View(), []Call{{Type: listType, Op: opRead, Body: req.Append(nil)}})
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

func TestRejectedCommandDoesNotAffectOthersInItsFrame(t *testing.T) {
	r := newHarness(t)
	out := r.frame(Frame{Calls: []Call{call(opAppend, "a", 1), call(opReject, "a", 2), Noop(), call(opAppend, "a", 3)}})
	var codes []Code
	for _, result := range out.Results {
		codes = append(codes, result.Code)
	}

	if got := fmt.Sprint(codes); got != "[ok conflict skipped ok]" {
		t.Errorf("got codes %s, want [ok conflict skipped ok]", got)
	}
	if text := string(out.Results[1].Body); text != "rejected" {
		t.Errorf("got error message %q, want \"rejected\"", text)
	}
	if got := r.list("a"); got != "[1 3]" {
		t.Errorf("got list %s, want [1 3]", got)
	}
}

func TestMachineStopsAtEntryItCannotApply(t *testing.T) {
	valid := (&Entry{Frames: []Frame{{Calls: []Call{call(opAppend, "a", 1)}}}}).Append(nil)
	flipped := bytes.Clone(valid)
	flipped[len(flipped)-1] ^= 1
	newer := bytes.Clone(valid)
	newer[0]++

	entry := func(c Call) []byte { return (&Entry{Frames: []Frame{{Calls: []Call{c}}}}).Append(nil) }
	for _, test := range []struct {
		name    string
		data    []byte
		corrupt bool
	}{
		{"empty", nil, true},
		{"a flipped bit", flipped, true},
		{"a newer format", newer, true},
		{"cut short", valid[:len(valid)-1], true},
		{"an unknown type", entry(Call{Type: 99, Op: 1}), true},
		{"an unknown command", entry(Call{Type: listType, Op: 63}), true},
		{"a query in the log", entry(Call{Type: listType, Op: opRead}), true},
		{"a malformed request", entry(Call{Type: listType, Op: opAppend, Body: []byte{200}}), true},
		{"a command that fails", entry(call(opBreak, "a", 1)), false},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := newHarness(t)
			_, err := r.m.Apply([]LogEntry{{Index: 1, Term: 1, Data: test.data}})
			if err == nil {
				t.Fatal("no error")
			}

			if got := errors.Is(err, ErrCorrupt); got != test.corrupt {
				t.Errorf("errors.Is(err, ErrCorrupt) = %v, want %v: %v", got, test.corrupt, err)
			}

			// The machine must stay stopped: applying later entries would skip the failed entry permanently.
			if _, again := r.m.Apply([]LogEntry{{Index: 2, Term: 1, Data: valid}}); again == nil {
				t.Error("the next entry was applied")
			}
			if err := r.m.Flush(); err == nil || len(r.store.Keys) != 0 {
				t.Errorf("after the failure the store has %d keys and Flush returns %v", len(r.store.Keys), err)
			}
		})
	}
}

// This test covers invariant I2 in doc.go.
func TestShardTimeNeverGoesBack(t *testing.T) {
	r := newHarness(t)
	for _, stamp := range []Time{epoch, epoch + 10, epoch + 3, epoch + 10, epoch + 11} {
		r.now = stamp
		before := r.m.Applied().Time
		out := r.apply(Entry{Kind: NoopEntry})
		if want := max(before, stamp); out.Time != want || r.m.Applied().Time != want {
			t.Errorf("stamp %d after %d: time %d in the outcome and %d in the position, want %d", stamp, before, out.Time, r.m.Applied().Time, want)
		}
	}
}

// This test covers invariant I3 in doc.go.
func TestAppliedEntriesAreSkipped(t *testing.T) {
	r := newHarness(t)
	for i := range 5 {
		r.apply(Entry{Frames: []Frame{{Calls: []Call{call(opAppend, "a", uint64(i)), call(opAppendRow, "a", uint64(i))}}}})
	}

	r.flush()
	for range 2 { // first on the machine that applied them, then on a new one
		outs, err := r.m.Apply(r.log)
		if err != nil {
			t.Fatal(err)
		}

		for i := range outs {
			if outs[i].Index != r.log[i].Index || outs[i].Frames != nil {
				t.Errorf("entry %d was executed again: %+v", i+1, outs[i])
			}
		}
		r.reopen()
	}

	if got := r.list("a") + r.list("ra"); got != "[0 1 2 3 4][0 1 2 3 4]" {
		t.Errorf("lists are %s", got)
	}
}

// Changes that were not flushed are applied again from the log. Flushed changes are not applied twice.
func TestCrashLosesNoCommittedEntry(t *testing.T) {
	for flushAt := range 6 {
		r := newHarness(t)
		for i := range 5 {
			if i == flushAt {
				r.flush()
			}
			r.frame(Frame{
				Client: [16]byte{1}, Seq: uint64(i + 1), Deadline: r.now + 1000,
				Calls: []Call{call(opAppend, "a", uint64(i)), call(opAppendRow, "b", uint64(i))},
			})
		}

		r.reopen()
		if got := r.list("a") + r.list("rb"); got != "[0 1 2 3 4][0 1 2 3 4]" {
			t.Errorf("flushed before entry %d: lists are %s", flushAt+1, got)
		}

		if again := r.frame(Frame{Client: [16]byte{1}, Seq: 5, Deadline: r.now + 1000, Calls: []Call{call(opAppend, "a", 9)}}); !again.Replayed {
			t.Errorf("flushed before entry %d: a retried frame was executed again: %+v", flushAt+1, again)
		}
	}
}

func TestApplyWritesToTheStoreWhenALimitIsReached(t *testing.T) {
	testenv.Slow(t)
	big := string(bytes.Repeat([]byte("x"), bulkBytes/2))
	limits := divideBudget(Budget{Memory: defaultMemory}, nil)
	for _, test := range []struct {
		name    string
		entries int
		call    func(i int) Call
	}{
		{"bytes of the log", limits.log/(len(big)+24) + 1, func(int) Call { return call(opAppendRow, big, 1) }},
		{"large calls", maxUnflushedLargeBytes / (4 * len(big)), func(int) Call { return call(opAppendRow, big+big+big+big, 1) }},
		{"direct writes", limits.changes + 1, func(i int) Call { return call(opAppend, "k", uint64(i)) }},
		{"rows", limits.changes + 1, func(i int) Call { return call(opAppendRow, fmt.Sprint(i), 1) }},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := newHarness(t)
			for i := range test.entries {
				r.append(Entry{Frames: []Frame{{Calls: []Call{test.call(i)}}}})
				if _, err := r.m.Apply(r.log[len(r.log)-1:]); err != nil {
					t.Fatal(err)
				}

				flushStarted := r.m.frozenBatch != nil || len(r.store.Keys) > 0
				if flushStarted && i < test.entries-2 {
					t.Fatalf("written too early, after %d of %d entries", i+1, test.entries)
				}
				if flushStarted {
					return
				}
			}

			t.Error("nothing was written")
		})
	}
}

func TestIterSeesUnwrittenRows(t *testing.T) {
	r := newHarness(t)
	r.frame(Frame{Calls: []Call{call(opAppend, "a", 1), call(opAppendRow, "b", 1)}})
	out := r.frame(Frame{Calls: []Call{call(opAppendRow, "c", 1), call(opCount, "", 0)}})
	if got := out.Results[1].Body; len(got) != 1 || got[0] != 3 {
		t.Errorf("the command saw %v keys, want 3", got)
	}
}

func TestConfigurationSurvivesRestart(t *testing.T) {
	r := newHarness(t)
	r.apply(Entry{Kind: TermStart})

	r.log = append(r.log, LogEntry{Index: 2, Term: 3, Configuration: []byte("who votes")})
	if _, err := r.m.Apply(r.log[1:]); err != nil {
		t.Fatal(err)
	}

	r.flush()
	r.reopen()

	a := r.m.Applied()
	if a.Index != 2 || a.Term != 3 || a.ConfigIndex != 2 || string(a.Configuration) != "who votes" {
		t.Errorf("position after the restart is %+v", a)
	}
}
