package fsm

import (
	"fmt"
	"testing"
)

const year = 365 * 24 * 3600 * 1000

// beginRewind moves shard time a year ahead, runs the function meanwhile at that time, and then starts a rewind to the original time.
func (r *harness) beginRewind(meanwhile func()) {
	r.now += year
	meanwhile()
	r.now -= year
	r.apply(Entry{Kind: StartRewind})
}

func (r *harness) finishRewind() {
	for r.m.Applied().Rewinding() {
		r.apply(Entry{Kind: Sweep})
	}
}

func TestRowsKeepTheirRemainingTimeInARewind(t *testing.T) {
	r := newHarness(t)
	r.frame(Frame{Calls: []Call{expiringAppend("expired", 1, 1000)}})

	r.beginRewind(func() {
		for i := range 2 * maxKeysPerRewindStep {
			r.frame(Frame{Calls: []Call{expiringAppend(fmt.Sprint(i), 1, 500)}})
		}
	})

	for steps := 0; r.m.Applied().Rewinding(); steps++ {
		r.apply(Entry{Kind: Sweep})
		if steps%2 == 1 { // a restart, after the state was written
			r.flush()
			r.reopen()
		}
	}

	if now, next := r.m.Applied().Time, r.m.NextExpiry(); now != epoch || next != epoch+500 {
		t.Errorf("the time is %d and the next expiry %d, want 0 and 500", now-epoch, next-epoch)
	}
	if got := r.list("expired") + r.list("7"); got != "-[1]" {
		t.Errorf("got %s, want only the row that had not expired", got)
	}
}

func TestARetryFromBeforeARewindGetsItsFirstResult(t *testing.T) {
	r := newHarness(t)
	first := Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + year + 10_000, Calls: []Call{call(opAppend, "k", 1)}}
	second := Frame{Client: [16]byte{1}, Seq: 2, Deadline: epoch + 10_000, Calls: []Call{call(opAppend, "k", 2)}}

	r.beginRewind(func() { r.frame(first) })
	if again, other := r.frame(first), r.frame(second); !again.Replayed || other.Code != Restoring {
		t.Errorf("during the rewind: got %+v and %+v, want a replay and a rejection", again, other)
	}

	r.finishRewind()
	r.now += 5000
	if again, other := r.frame(first), r.frame(second); !again.Replayed || other.Code != OK || r.list("k") != "[1 2]" {
		t.Errorf("afterwards: got %+v, %+v and the list %s", again, other, r.list("k"))
	}

	r.now += 2 * retryHorizon
	if r.apply(Entry{Kind: Sweep}); r.m.Applied().Clients != 0 {
		t.Error("the client's record did not expire: it still has its deadline from before the rewind")
	}
}

func TestOnlyRewindEntryMovesTimeBack(t *testing.T) {
	r := newHarness(t)
	r.apply(Entry{Kind: NoopEntry})
	r.now -= year
	if r.apply(Entry{Kind: Sweep}); r.m.Applied().Time != epoch {
		t.Errorf("an entry with an earlier time has moved shard time by %d", r.m.Applied().Time-epoch)
	}

	r.now += 2 * year
	if r.apply(Entry{Kind: StartRewind}); r.m.Applied().Rewinding() || r.m.Applied().Time != r.now {
		t.Errorf("after a StartRewind to a later time: %+v", r.m.Applied())
	}
}
