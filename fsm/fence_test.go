package fsm

import "testing"

func testFence(token uint64) Fence {
	return Fence{Request: OneShotClientID([16]byte{7: 1}), Token: token}
}

// raise raises the fence to the given token, and returns the code of that frame.
func (r *harness) raise(token uint64) Code {
	f := testFence(token).Raise()
	f.Deadline = r.now + 100
	return r.frame(*f).Code
}

func TestFenceRejectsEarlierAttempts(t *testing.T) {
	r := newHarness(t)
	keyed := func(key byte, token uint64) Frame {
		f := idempotentFrame(0, key, call(opAppend, "a", uint64(key)))
		f.Fence = testFence(token)
		return f
	}

	if out := r.frame(keyed(1, 5)); out.Code != OK {
		t.Fatalf("before the fence was raised: got %+v", out)
	}
	if code := r.raise(40); code != OK {
		t.Fatalf("raising the fence: got %v", code)
	}
	r.flush()
	r.reopen()

	for _, tt := range []struct {
		name  string
		frame Frame
		want  Code
	}{
		{"a duplicate of an executed frame", keyed(1, 5), OK},
		{"a new frame of an earlier attempt", keyed(2, 39), Fenced},
		{"an anonymous frame of an earlier attempt", Frame{Fence: testFence(5), Calls: []Call{call(opAppend, "a", 9)}}, Fenced},
		{"the rejected frame, from the attempt that took over", keyed(2, 40), OK},
	} {
		if got := r.frame(tt.frame).Code; got != tt.want {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}

	if got := r.list("a"); got != "[1 2]" {
		t.Errorf("got the list %s, want [1 2]", got)
	}
}

func TestFenceIsNeverLowered(t *testing.T) {
	r := newHarness(t)
	r.raise(40)

	// 24 has the same slot of the window as 40, and 25 has a free one.
	for _, token := range []uint64{24, 25} {
		if got := r.raise(token); got != Stale {
			t.Errorf("raising the fence to %d after 40: got %v, want Stale", token, got)
		}
	}

	if got := r.frame(Frame{Fence: testFence(25), Calls: []Call{Noop()}}).Code; got != Fenced {
		t.Errorf("got %v, want Fenced", got)
	}
}

func TestEchoKeepsTheFirstValue(t *testing.T) {
	r := newHarness(t)
	for _, value := range []string{"first", "second"} {
		if out := r.frame(idempotentFrame(0, 1, Echo([]byte(value)))); string(out.Results[0].Body) != "first" {
			t.Errorf("writing %s: got %+v, want the first value", value, out)
		}
	}
}

func TestFencesAndEchoNeedTheirFeatureLevel(t *testing.T) {
	reg := newHarness(t).reg
	for _, f := range []*Frame{{Fence: testFence(1), Calls: []Call{Noop()}}, {Calls: []Call{Echo(nil)}}} {
		if reg.SupportedAt(f, IdempotencyLevel-1) || !reg.SupportedAt(f, IdempotencyLevel) {
			t.Errorf("%+v must be supported from level %d, and not before", f, IdempotencyLevel)
		}
	}
}
