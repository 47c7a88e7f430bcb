package fsm

import (
	"errors"
	"testing"
)

func TestFullDiskRejectsOnlyNewNonEssentialCommands(t *testing.T) {
	r := newEventHarness(t, defaultMemory)
	r.reg.ops[eventListType][opDeleteList].essential = true

	onFullDisk := func(f Frame) FrameOutcome {
		reduced, err := r.reg.OnlyEssential(&f)
		if err != nil {
			t.Fatal(err)
		}
		return r.frame(*reduced)
	}

	f := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch, Calls: []Call{eventCall(opAppendEvent, "a", 1)}}
	r.frame(f)
	if out := onFullDisk(f); !out.Replayed || out.Results[0].Code != OK {
		t.Errorf("retry of an executed frame: got %+v, want its stored result", out)
	}

	f.Seq, f.Calls = 2, []Call{eventCall(opAppendEvent, "b", 1), Noop(), eventCall(opDeleteList, "a", 0)}
	if got := onFullDisk(f).Results; got[0].Code != Exhausted || got[1].Code != Skipped || got[2].Code != OK {
		t.Errorf("mixed frame: got %v, want exhausted, skipped, ok", got)
	}
	if f.Calls[0].Type != eventListType {
		t.Error("the caller's frame was changed")
	}

	r.frame(f) // a delayed duplicate that arrives after space was freed must not be executed
	if a, b := r.queryMachine("a"), r.queryMachine("b"); a != "-" || b != "-" {
		t.Errorf("got the rows %s and %s, want none", a, b)
	}

	f.Client = OneShotClientID(f.Client)
	if _, err := r.reg.OnlyEssential(&f); !errors.Is(err, ErrDiskFull) {
		t.Errorf("single request: got %v, want ErrDiskFull", err)
	}
}
