package fsm

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

var splitEntry = Entry{Kind: Split, Split: SplitSpec{Child: 2, Whole: SlotRange{0, 255}, At: 'm'}}

// newSplitHarness returns a harness in which a key's slot is its last byte. Keys that begin with * have no slot.
func newSplitHarness(t *testing.T) *harness {
	r := newHarness(t)
	typ := r.reg.byID[listType]
	typ.Slot = func(key, _ []byte) (uint16, bool) { return uint16(key[len(key)-1]), key[0] != '*' }
	typ.Inherit = func(key, value []byte) ([]byte, bool) { return value, string(key) != "*total" }

	typ.CallSlots = func(_ uint8, request any) (SlotRange, bool) {
		slot, ok := typ.Slot([]byte(request.(*appendRequest).key), nil)
		return OneSlot(slot), ok
	}
	return r
}

func (r *harness) split() *harness {
	r.t.Helper()
	if !r.apply(splitEntry).Split {
		r.t.Fatal("the shard did not split")
	}

	child := &harness{t: r.t, reg: r.reg, store: r.store.Child, log: append([]LogEntry(nil), r.log...), now: r.now}
	child.reopen()
	return child
}

func (r *harness) wantKeys(want string) {
	r.t.Helper()
	r.flush()

	var got []string
	it, _ := ViewOf(r.store.View(), listType, 0).Iter(nil, nil)
	for it.Next() {
		got = append(got, string(it.Key()))
	}

	if strings.Join(got, " ") != want {
		r.t.Errorf("got keys %q, want %q", got, want)
	}
}

func TestASplitDividesRowsAndExpiries(t *testing.T) {
	parent := newSplitHarness(t)
	parent.frame(Frame{Calls: []Call{
		expiringAppend("a", 1, 10), expiringAppend("m", 1, 10), call(opAppendRow, "z", 1), expiringAppend("*both", 1, 10), call(opAppend, "*total", 1),
	}})

	child := parent.split()
	want := parent.m.Applied()
	want.LastSplit.Upper = true
	if got := child.m.Applied(); !reflect.DeepEqual(got, want) {
		t.Errorf("the child is at %+v, want %+v", got, want)
	}

	parent.expect(Moved, call(opAppendRow, "z", 2))
	child.expect(Moved, call(opAppend, "l", 2))
	parent.wantKeys("*both *total a")
	child.wantKeys("*both m rz")

	for r, remainingKeys := range map[*harness]string{parent: "*total", child: "rz"} {
		r.now += 10_000
		r.apply(Entry{Kind: Sweep})
		r.wantKeys(remainingKeys)
	}
}

func TestParentAndChildDeduplicateARetry(t *testing.T) {
	parent := newSplitHarness(t)
	f := Frame{Client: OneShotClientID([16]byte{}), Seq: 1, Deadline: epoch, Calls: []Call{call(opAppend, "a", 1), call(opAppend, "z", 1)}}
	first := parent.frame(f)
	for key, r := range map[string]*harness{"a": parent, "z": parent.split()} {
		if again := r.frame(f); !again.Replayed || !reflect.DeepEqual(again.Results, first.Results) || r.list(key) != "[1]" {
			t.Errorf("%s: got %+v and list %s, want the first results and [1]", key, again, r.list(key))
		}
	}
}

func TestChildShardDoesNotInheritClientWindows(t *testing.T) {
	parent := newSplitHarness(t)
	f := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch, Calls: []Call{call(opAppend, "z", 1)}}
	parent.frame(f)

	child := parent.split()
	if !parent.frame(f).Replayed {
		t.Error("the parent did not deduplicate the retried frame")
	}

	if child.frame(f); child.list("z") != "[1 1]" || child.m.Applied().Clients != 1 {
		t.Errorf("the child has list %s and %d clients, want [1 1] and 1", child.list("z"), child.m.Applied().Clients)
	}
}

func TestOnlyOneShotClientsCanReuseSeqAfterMoved(t *testing.T) {
	r := newSplitHarness(t)
	r.split()

	for client, want := range map[[16]byte]Code{{1}: Moved, OneShotClientID([16]byte{}): OK} {
		f := Frame{Client: client, Seq: 1, Deadline: epoch, Calls: []Call{call(opAppend, "z", 1)}}
		if slots, _ := MovedSlots(r.frame(f).Results[0].Err()); slots != OneSlot('z') {
			t.Errorf("got moved slots %v", slots)
		}

		f.Calls = []Call{call(opAppend, "a", 1)}
		if got := r.frame(f).Results[0].Code; got != want {
			t.Errorf("client %x: got %v, want %v", client, got, want)
		}
	}
}

func TestASplitHappensOnceAndNotDuringARestore(t *testing.T) {
	split := newSplitHarness(t)
	restoring := newSplitHarness(t)
	restoring.beginRestore(1)

	for i, r := range []*harness{split, split.split(), restoring} {
		r.store.Child = nil
		if r.reopen(); r.apply(splitEntry).Split || r.store.Child != nil {
			t.Errorf("shard %d has split", i)
		}
	}
}

type failingSplit struct{ *fsmtest.MemoryStore }

func (failingSplit) Split(kv.Split) error { return errors.New("power cut") }

func TestAnInterruptedSplitIsAppliedAgain(t *testing.T) {
	want := newSplitHarness(t)
	r := newSplitHarness(t)
	want.expect(OK, call(opAppendRow, "z", 1))
	want.split()
	r.m.store = failingSplit{r.store}

	r.log = want.log
	if _, err := r.m.Apply(r.log); err == nil || r.m.Flush() == nil {
		t.Fatal("the machine did not stop")
	}

	if r.reopen(); !r.store.Equal(want.store) || !r.store.Child.Equal(want.store.Child) {
		t.Error("the states differ after the restart")
	}
}

func TestFlushStepsAndBudgetsDoNotChangeTheState(t *testing.T) {
	want := newHarness(t)
	r := newHarness(t)
	for i := range 3000 {
		c := call(opAppendRow, fmt.Sprint(i%1000), 1)
		want.expect(OK, c)
		r.expect(OK, c)
		if _, err := r.m.FlushStep(i%1000 == 999); err != nil {
			t.Fatal(err)
		}

		if i == 2000 {
			r.m.SetBudget(Budget{Memory: 64 << 10})
			if use := r.m.CacheUsage()[0]; use.Bytes > use.Share || use.Share > 64<<10 {
				t.Errorf("got %+v with a budget of 64 KiB", use)
			}
		}
	}

	want.flush()
	if r.flush(); !r.store.Equal(want.store) {
		t.Error("the states differ")
	}
}

func TestSplitEncodingsDoNotChange(t *testing.T) {
	state := SplitState{SplitSpec: splitEntry.Split, Index: 300, Upper: true}
	entry := splitEntry.Append(nil)
	row := state.Append(nil)
	if got := fmt.Sprintf("%x %x", entry, row); got != "01e4877253050000020000006d00ff 020000006d00ffac0201" {
		t.Errorf("got %s", got)
	}

	if got, err := DecodeEntry(entry); err != nil || !reflect.DeepEqual(got, splitEntry) || !IsSplit(entry) {
		t.Errorf("got %+v, %v", got, err)
	}
	if got, err := DecodeSplitState(row); err != nil || got != state {
		t.Errorf("got %+v, %v", got, err)
	}

	for _, d := range []SplitSpec{{0, SlotRange{0, 9}, 5}, {2, SlotRange{5, 9}, 5}, {2, SlotRange{0, 4}, 5}} {
		if _, err := DecodeEntry((&Entry{Kind: Split, Split: d}).Append(nil)); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%+v: got %v, want ErrCorrupt", d, err)
		}
	}
}
