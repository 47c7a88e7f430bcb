package fsm

import (
	"bytes"
	"fmt"
	"testing"

	"pgregory.net/rapid"
)

func TestFramesAreExecutedReplayedOrRejected(t *testing.T) {
	id := [16]byte{1}
	frame := func(seq, ack uint64, deadline Time) Frame {
		return Frame{Client: id, Seq: seq, AckUpTo: ack, Deadline: epoch + deadline, Calls: []Call{call(opAppend, "a", seq)}}
	}

	for _, test := range []struct {
		name   string
		before []Frame
		at     Time
		frame  Frame
		want   Code
		replay bool
	}{
		{name: "first frame", frame: frame(1, 0, 100), want: OK},
		{name: "next frame", before: []Frame{frame(1, 0, 100)}, frame: frame(2, 1, 100), want: OK},
		{name: "out of order", before: []Frame{frame(3, 0, 100)}, frame: frame(2, 0, 100), want: OK},
		{name: "retry", before: []Frame{frame(1, 0, 100)}, frame: frame(1, 0, 100), want: OK, replay: true},
		{name: "retry after its deadline", before: []Frame{frame(1, 0, 100)}, at: 200, frame: frame(1, 0, 100), want: OK, replay: true},
		{name: "first attempt after its deadline", at: 101, frame: frame(1, 0, 100), want: Expired},
		{name: "at its deadline", at: 100, frame: frame(1, 0, 100), want: OK},
		{name: "acknowledged by a later frame", before: []Frame{frame(2, 1, 100)}, frame: frame(1, 0, 100), want: Stale},
		{name: "slot was reused by a later frame", before: []Frame{frame(MaxWindow+1, MaxWindow, 100)}, frame: frame(1, 0, 100), want: Stale},
		{name: "beyond the window", before: []Frame{frame(1, 0, 100)}, frame: frame(MaxWindow+1, 0, 100), want: WindowFull},
		{name: "beyond the window, with an acknowledgement", before: []Frame{frame(1, 0, 100)}, frame: frame(MaxWindow+1, 1, 100), want: OK},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := newHarness(t)
			for _, f := range test.before {
				if out := r.frame(f); out.Code != OK {
					t.Fatalf("frame %d: %+v", f.Seq, out)
				}
			}

			list := r.list("a")
			r.now = epoch + test.at

			out := r.frame(test.frame)
			if out.Code != test.want || out.Replayed != test.replay {
				t.Errorf("got code %v, replayed %v; want %v, %v: %s", out.Code, out.Replayed, test.want, test.replay, out.Message)
			}

			if executed := r.list("a") != list; executed != (test.want == OK && !test.replay) {
				t.Errorf("the list is %s, and was %s before the frame", r.list("a"), list)
			}
		})
	}
}

func TestFrameNumberReusedForAnotherRequestIsRejected(t *testing.T) {
	r := newHarness(t)
	f := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 100, Retention: 1000, Fingerprint: 5, Calls: []Call{call(opAppend, "a", 1)}}
	r.frame(f)

	f.Fingerprint = 6
	if out := r.frame(f); out.Code != Conflict {
		t.Errorf("another fingerprint: got %+v, want Conflict", out)
	}

	f.Fingerprint = 5
	if out := r.frame(f); !out.Replayed {
		t.Errorf("same fingerprint: got %+v, want the first results", out)
	}

	if got := r.list("a"); got != "[1]" {
		t.Errorf("got list %s, want [1]", got)
	}
}

// Fingerprints are not compared if either the original frame or the retry has the fingerprint 0.
func TestRetryMatchesWithoutFingerprint(t *testing.T) {
	for _, fingerprints := range [][2]uint64{{0, 5}, {5, 0}} {
		r := newHarness(t)
		f := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 100, Fingerprint: fingerprints[0], Calls: []Call{call(opAppend, "a", 1)}}
		r.frame(f)
		f.Fingerprint = fingerprints[1]
		if out := r.frame(f); !out.Replayed || r.list("a") != "[1]" {
			t.Errorf("fingerprint %d, then %d: outcome %+v, list %s", fingerprints[0], fingerprints[1], out, r.list("a"))
		}
	}
}

func TestAnonymousFramesAreNotRecorded(t *testing.T) {
	r := newHarness(t)
	for range 2 {
		r.frame(Frame{Deadline: epoch + 1, Calls: []Call{call(opAppend, "a", 1)}})
	}

	r.now += 2
	if out := r.frame(Frame{Deadline: epoch + 1, Calls: []Call{call(opAppend, "a", 1)}}); out.Code != Expired {
		t.Errorf("after its deadline: got %+v, want Expired", out)
	}

	if got := r.list("a"); got != "[1 1]" {
		t.Errorf("got list %s, want [1 1]", got)
	}
	if n := r.m.Applied().Clients; n != 0 {
		t.Errorf("%d clients are recorded, want 0", n)
	}
}

// This test covers invariant I5 in doc.go.
func TestClientIsDeletedOnceDuplicatesAreRejectedByDeadline(t *testing.T) {
	r := newHarness(t)
	f := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 1000, Calls: []Call{call(opAppend, "a", 1)}}
	r.frame(f)

	second := f
	second.Seq = 2
	second.Deadline = epoch + 5000
	r.frame(second)

	deleteAt := second.Deadline + 2*MaxDeadline
	for _, at := range []Time{f.Deadline + 2*MaxDeadline, deleteAt - 1} {
		r.now = at
		r.apply(Entry{Kind: Sweep})
		if n := r.m.Applied().Clients; n != 1 {
			t.Fatalf("the client was deleted too early, at %d", at-epoch)
		}

		if out := r.frame(second); !out.Replayed {
			t.Errorf("duplicate at %d: got %+v, want the first results", at-epoch, out)
		}
	}

	r.now = deleteAt
	r.apply(Entry{Kind: Sweep})
	if n := r.m.Applied().Clients; n != 0 {
		t.Errorf("%d clients are left after their expiry", n)
	}

	if out := r.frame(second); out.Code != Expired {
		t.Errorf("duplicate after the client was deleted: got %+v, want Expired", out)
	}

	r.flush()
	for key := range r.store.Keys {
		if key[:2] == prefixWindow {
			t.Errorf("window key %x was not deleted", key)
		}
	}

	if got := r.list("a"); got != "[1 1]" {
		t.Errorf("got list %s, want [1 1]", got)
	}
}

// Deleting a client must not affect other clients, whether its window was already written or only in memory. The
// deleted window must not be written afterwards.
func TestDeletingAClientDoesNotAffectOthers(t *testing.T) {
	for _, written := range []bool{false, true} {
		r := newHarness(t)
		expiredFrame := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 1000, Calls: []Call{call(opAppend, "a", 1)}}
		r.frame(expiredFrame)
		if written {
			r.flush()
		}

		r.now = expiredFrame.Deadline + 2*MaxDeadline
		liveFrame := Frame{Client: [16]byte{2}, Seq: 1, Deadline: r.now + 1000, Calls: []Call{call(opAppend, "a", 2)}}
		r.frame(liveFrame)
		r.apply(Entry{Kind: Sweep})

		for range 2 {
			if n := r.m.Applied().Clients; n != 1 {
				t.Fatalf("written %v: %d clients are left, want 1", written, n)
			}
			if out := r.frame(expiredFrame); out.Code != Expired {
				t.Errorf("written %v: duplicate of the deleted client: got %+v, want Expired", written, out)
			}
			if out := r.frame(liveFrame); !out.Replayed {
				t.Errorf("written %v: duplicate of the other client: got %+v, want the first results", written, out)
			}

			r.flush()
			for key := range r.store.Keys {
				if key[:2] == prefixWindow && key[2] == 1 {
					t.Errorf("written %v: window key %x was not deleted", written, key)
				}
			}
			r.reopen()
		}
	}
}

func TestNewClientsAreRejectedAtTheLimit(t *testing.T) {
	r := newHarness(t)
	r.m.applied.Clients = MaxClients - 1

	known := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 100, Calls: []Call{call(opAppend, "a", 1)}}
	if out := r.frame(known); out.Code != OK {
		t.Fatalf("last client below the limit: %+v", out)
	}

	if out := r.frame(Frame{Client: [16]byte{2}, Seq: 1, Deadline: epoch + 100, Calls: known.Calls}); out.Code != Exhausted {
		t.Errorf("client above the limit: got %+v, want Exhausted", out)
	}

	known.Seq = 2
	if out := r.frame(known); out.Code != OK {
		t.Errorf("known client at the limit: %+v", out)
	}
}

// There can be very many one-shot clients. They must not use up the limit of the other clients.
func TestOneShotClientsHaveTheirOwnLimit(t *testing.T) {
	r := newHarness(t)
	oneShotFrame := func(n byte) Frame {
		return Frame{Client: OneShotClientID([16]byte{0xff, 15: n << 1}), Seq: 1, Deadline: epoch + 100, Calls: []Call{call(opAppend, "a", 1)}}
	}

	ordinaryFrame := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 100, Calls: []Call{call(opAppend, "a", 1)}}
	r.m.applied.OneShots = MaxOneShots - 1
	if out := r.frame(oneShotFrame(1)); out.Code != OK {
		t.Fatalf("last one-shot client below the limit: %+v", out)
	}

	if out := r.frame(oneShotFrame(2)); out.Code != Exhausted {
		t.Errorf("one-shot client above the limit: got %+v, want Exhausted", out)
	}
	if out := r.frame(ordinaryFrame); out.Code != OK {
		t.Errorf("other client: %+v", out)
	}
	if out := r.frame(oneShotFrame(1)); !out.Replayed {
		t.Errorf("retry of a one-shot client: got %+v, want the first results", out)
	}

	r.flush()
	r.reopen()
	if a := r.m.Applied(); a.Clients != 1 || a.OneShots != MaxOneShots {
		t.Errorf("after a restart: %d clients and %d one-shots", a.Clients, a.OneShots)
	}

	r.now = ordinaryFrame.Deadline + 2*MaxDeadline
	r.apply(Entry{Kind: Sweep})
	if a := r.m.Applied(); a.Clients != 0 || a.OneShots != MaxOneShots-1 {
		t.Errorf("after their expiry: %d clients and %d one-shots", a.Clients, a.OneShots)
	}
}

func TestOneShotIDsAreUniqueAndNotZero(t *testing.T) {
	if OneShotClientID([16]byte{}) == ([16]byte{}) {
		t.Error("OneShotClientID returned the zero id, which means no client")
	}

	a := OneShotClientID([16]byte{4: 1})
	b := OneShotClientID([16]byte{4: 2})
	if a == b || !isOneShot(&a) || isOneShot(&[16]byte{1}) {
		t.Errorf("ids %x and %x are equal or not recognized as one-shots", a, b)
	}
}

// modelClient models a client in the exactly-once property test. It remembers the frames it sent and their results.
type modelClient struct {
	id      [16]byte
	frames  []Frame
	results map[uint64][]byte
	acked   uint64
}

// This test covers invariants I1 and I4 in doc.go. Whatever the order of frames, retries, late duplicates, restarts, flushes
// and sweeps, the state contains exactly the effects that the outcomes reported, each of them once. The result does not depend
// on memory limits or on how many entries each Apply call gets.
func TestFramesAreExecutedExactlyOnce(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		r := newHarness(t)
		r.reg = r.reg.WithBudget(Budget{Memory: rapid.SampledFrom([]int{defaultMemory, 1}).Draw(rt, "memory")})
		r.reopen()

		var clients []*modelClient
		for i := range rapid.IntRange(1, 3).Draw(rt, "clients") {
			clients = append(clients, &modelClient{id: [16]byte{byte(i + 1)}, results: make(map[uint64][]byte)})
		}

		var effects numbers // expected list
		number := uint64(0)
		for range rapid.IntRange(1, 60).Draw(rt, "steps") {
			r.now += Time(rapid.SampledFrom([]int{0, 1, 50, 500, 30_000, 150_000}).Draw(rt, "passes"))
			s := rapid.SampledFrom(clients).Draw(rt, "client")

			switch rapid.SampledFrom([]string{"new", "new", "new", "retry", "retry", "restart", "flush", "sweep"}).Draw(rt, "step") {
			case "new":
				number++
				f := Frame{
					Client: s.id, Seq: uint64(len(s.frames) + 1), AckUpTo: s.acked, Deadline: r.now + Time(rapid.IntRange(-10, 1000).Draw(rt, "deadline")),
					Calls: []Call{call(opAppendRow, "", number), call(opReject, "", 0)},
				}

				s.frames = append(s.frames, f)
				if rapid.Bool().Draw(rt, "lost") {
					continue // it may be sent later, as a retry
				}
				effects = s.send(rt, r, f, number, effects)
			case "retry":
				if len(s.frames) > 0 {
					f := rapid.SampledFrom(s.frames).Draw(rt, "frame")
					req := appendRequest{}
					if err := req.Decode(f.Calls[0].Body); err != nil {
						rt.Fatal(err)
					}
					effects = s.send(rt, r, f, req.number, effects)
				}
			case "restart":
				r.reopen()
			case "flush":
				r.flush()
			case "sweep":
				r.apply(Entry{Kind: Sweep})
			}

			if rapid.Bool().Draw(rt, "acknowledges") {
				for s.acked+1 <= uint64(len(s.frames)) && s.results[s.acked+1] != nil {
					s.acked++
				}
			}
		}

		want := "-"
		if len(effects) > 0 {
			want = fmt.Sprint(effects)
		}

		if got := r.list("r"); got != want {
			rt.Fatalf("list %s, want %s", got, want)
		}

		checkBatchingIndependence(rt, r)
	})
}

// send applies a frame, checks its outcome and returns the new list of effects.
func (s *modelClient) send(rt *rapid.T, r *harness, f Frame, number uint64, effects numbers) numbers {
	out := r.frame(f)
	encoded := AppendResults(nil, out.Results)

	known, executed := s.results[f.Seq]
	switch {
	case out.Code != OK:
		if len(out.Results) > 0 {
			rt.Fatalf("a rejected frame has results: %+v", out)
		}
		return effects
	case out.Replayed:
		if !executed || !bytes.Equal(known, encoded) {
			rt.Fatalf("frame %d of client %d: replayed with results %x, executed before: %v, with results %x", f.Seq, f.Client[0], encoded, executed, known)
		}
		return effects
	case executed:
		rt.Fatalf("frame %d of client %d was executed twice", f.Seq, f.Client[0])
	case r.m.Applied().Time > f.Deadline:
		rt.Fatalf("frame %d was executed after its deadline", f.Seq)
	}

	s.results[f.Seq] = encoded
	return append(effects, number)
}

// checkBatchingIndependence replays the log on a second machine, with a random number of entries per Apply call, and checks
// that both machines have the same state (I1).
func checkBatchingIndependence(rt *rapid.T, r *harness) {
	r.flush()
	other := newHarness(r.t)
	other.reg = other.reg.WithBudget(Budget{Memory: rapid.SampledFrom([]int{defaultMemory, 1}).Draw(rt, "other memory")})
	other.reopen()

	for rest := r.log; len(rest) > 0; {
		n := rapid.IntRange(1, len(rest)).Draw(rt, "cut")
		if _, err := other.m.Apply(rest[:n]); err != nil {
			rt.Fatal(err)
		}
		if rapid.Bool().Draw(rt, "flushed") {
			other.flush()
		}
		rest = rest[n:]
	}

	other.flush()
	if !r.store.Equal(other.store) {
		rt.Fatalf("the states differ\n%x\n%x", r.store.Keys, other.store.Keys)
	}
}
