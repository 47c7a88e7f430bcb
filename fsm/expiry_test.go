package fsm

import (
	"fmt"
	"strings"
	"testing"
)

func TestSweepDeletesOnlyExpiredRows(t *testing.T) {
	r := newHarness(t)
	for i, ttl := range []uint64{10, 20, 30} {
		r.frame(Frame{Calls: []Call{expiringAppend(fmt.Sprint(i), 1, ttl)}})
	}

	for _, step := range []struct {
		at   Time
		want string
		next Time
	}{
		{9, "[1][1][1]", 10}, {10, "-[1][1]", 20}, {19, "-[1][1]", 20}, {30, "---", 0},
	} {
		r.now = epoch + step.at
		r.apply(Entry{Kind: Sweep})
		if got := r.list("0") + r.list("1") + r.list("2"); got != step.want {
			t.Errorf("after %d ms: %s, want %s", step.at, got, step.want)
		}

		next := r.m.NextExpiry()
		if next != 0 {
			next -= epoch
		}
		if next != step.next {
			t.Errorf("after %d ms the next expiry is at %d, want %d", step.at, next, step.next)
		}
	}
}

func TestSweepHandlesAtMostMaxSweepRows(t *testing.T) {
	r := newHarness(t)
	const n = 2*MaxSweep + 5
	for i := range n {
		r.frame(Frame{Calls: []Call{expiringAppend(fmt.Sprint(i), 1, 1)}})
	}

	r.now += 10
	for sweeps, left := range []int{n - MaxSweep, n - 2*MaxSweep, 0} {
		r.apply(Entry{Kind: Sweep})
		r.flush()

		have := 0
		for key := range r.store.Keys {
			if key[0] == listType {
				have++
			}
		}

		if have != left {
			t.Errorf("%d lists after %d sweeps, want %d", have, sweeps+1, left)
		}
		if due := r.m.NextExpiry() != 0; due != (left > 0) {
			t.Errorf("after %d sweeps, NextExpiry() != 0 is %v, want true only while rows are left", sweeps+1, due)
		}
	}
}

// The store keeps tombstones for deleted keys. If each sweep began before those of the last one, the total work would be quadratic.
func TestSweepResumesInTheMiddleOfAMillisecond(t *testing.T) {
	r := newHarness(t)
	for i := range 2 * MaxSweep {
		r.frame(Frame{Calls: []Call{expiringAppend(fmt.Sprintf("%04d", i), 1, 10)}})
	}

	r.now += 10
	r.apply(Entry{Kind: Sweep})
	if _, _, key, _ := splitExpiryKey(r.m.sweptTo); !strings.HasSuffix(string(key), fmt.Sprintf("%04d", MaxSweep-1)) {
		t.Errorf("the next sweep starts at %q, want the last row of the first", r.m.sweptTo)
	}

	// A new index entry of the same millisecond sorts before that position, and must not be skipped.
	r.m.expireAt(listType, []byte("0"), 0)
	r.apply(Entry{Kind: Sweep})
	r.apply(Entry{Kind: Sweep})
	r.flush()

	for key := range r.store.Keys {
		if key[0] == listType || strings.HasPrefix(key, prefixExpiry) {
			t.Errorf("%q is left", key)
		}
	}
}

// Invariant I6 must also hold after a restart.
func TestNextExpiryIsKnownAfterRestart(t *testing.T) {
	r := newHarness(t)
	r.now = epoch + 100
	r.apply(Entry{Kind: NoopEntry})
	r.frame(Frame{Calls: []Call{expiringAppend("a", 1, 50)}})
	r.flush()

	r.reopen()
	if next := r.m.NextExpiry(); next != epoch+150 {
		t.Errorf("next expiry %d, want %d", next-epoch, 150)
	}
}
