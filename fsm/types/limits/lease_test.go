package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestLeaseGrantsAtMostHalfOfFreeTokens(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, long))
		for i, want := range []uint32{5, 3, 1, 1, 0} { // half, rounded up
			g := s.lease(100, 30_000, nil, l)
			if g.Granted != want || !g.Leasable || (g.ID != 0) != (want > 0) || g.State.Allowed != (want > 0) {
				t.Fatalf("lease %d: %+v, want %d", i, g, want)
			}
			if want > 0 && g.TTL != 30_000 {
				t.Fatalf("lease %d lasts %d ms, want 30000", i, g.TTL)
			}
		}

		if r := s.take(1, l); r.Allowed {
			t.Fatalf("allowed although all tokens are leased: %+v", r)
		}

		s.check()
		s.drain()
	})
}

func TestLeaseGrantsAtMostWhatIsWanted(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, long))
		if g := s.lease(2, 1, nil, l); g.Granted != 2 || g.State.Limits[0].Remaining != 8 {
			t.Fatalf("2 wanted: %+v", g)
		}

		if g := s.lease(0, 1, nil, l); g.Granted != 0 || g.ID != 0 {
			t.Fatalf("0 wanted: %+v", g)
		}
	})
}

// The limit with the fewest free tokens decides. If it has none, nothing is taken from the others.
func TestLeaseOfSeveralLimitsFollowsTheLowest(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		wide := limit(1, params(a, 100, long))
		narrow := limit(2, params(a, 2, long))
		if g := s.lease(50, 1000, nil, wide, narrow); g.Granted != 1 {
			t.Fatalf("%+v", g)
		}

		s.take(1, narrow)
		if g := s.lease(50, 1000, nil, wide, narrow); g.Granted != 0 || g.State.Limits[0].Denied || !g.State.Limits[1].Denied {
			t.Fatalf("%+v", g)
		}

		s.wantRemaining(wide, 99)
		narrow.Shadow = true
		if g := s.lease(50, 1000, nil, wide, narrow); g.Granted != 50 || !g.State.Limits[1].Denied {
			t.Fatalf("a shadow limit must not reduce the lease: %+v", g)
		}

		s.check()
		s.drain()
	})
}

// Tokens of a window can only be used in this window.
func TestLeaseEndsWithTheWindow(t *testing.T) {
	eachAlgorithm(t, []Algorithm{FixedWindow, SlidingWindow}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 1000))
		s.now = 1_700_000_000_900
		if g := s.lease(4, 30_000, nil, l); g.TTL != 100 || g.Granted != 4 {
			t.Fatalf("got %+v, want 4 tokens for 100 ms", g)
		}

		s.now += 99
		if g := s.lease(1, 30_000, nil, l, limit(2, params(TokenBucket, 10, 1000))); g.TTL != 1 {
			t.Fatalf("the lease must end with the first window that ends: %+v", g)
		}

		s.drain()
	})

	s := newShard(t)
	if g := s.lease(4, 30_000, nil, limit(1, params(SlidingLog, 10, 1000))); g.TTL != 30_000 {
		t.Fatalf("a sliding log has no window that ends: %+v", g)
	}
}

func TestConcurrencyCannotBeLeased(t *testing.T) {
	s := newShard(t)
	tokens := limit(1, params(TokenBucket, 10, long))
	slots := limit(2, params(Concurrency, 10, long))
	if g := s.lease(4, 1000, nil, tokens, slots); g.Leasable || g.Granted != 0 || g.ID != 0 {
		t.Fatalf("got %+v, want nothing leased", g)
	}
	if s.rows() != 0 {
		t.Fatalf("rows were stored: %x", s.kept.Keys)
	}
}

func TestUnusedLeasedTokensAreReturnedOnce(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 20, long))
		first := s.lease(8, MaxLease, nil, l)
		second := s.lease(4, MaxLease, nil, l)
		s.wantRemaining(l, 8)

		g := s.lease(0, 1, []LeaseReturn{{first.ID, 5}}, l)
		if g.State.Limits[0].Remaining != 13 {
			t.Fatalf("after 5 of 8 were returned: %+v", g)
		}

		if s.lease(0, 1, []LeaseReturn{{first.ID, 5}}, l); s.remaining(l) != 13 {
			t.Fatal("a lease was returned twice")
		}
		if s.lease(0, 1, []LeaseReturn{{second.ID, 999}, {12345, 999}}, l); s.remaining(l) != 17 {
			t.Fatalf("%d free: more was returned than leased", s.remaining(l))
		}

		// Returned tokens can be leased again in the same request.
		third := s.lease(17, MaxLease, nil, l)
		if g := s.lease(20, MaxLease, []LeaseReturn{{third.ID, third.Granted}}, l); g.Granted != 9 {
			t.Fatalf("got %+v, want 9 tokens", g)
		}

		s.check()
		s.drain()
	})
}

// When a lease ends without being returned, all its tokens count as used.
func TestExpiredLeaseCountsAsUsed(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 24*long))
		g := s.lease(5, MaxLease, nil, l)
		s.now += MaxLease

		s.wantRemaining(l, 5)
		if s.lease(0, 1, []LeaseReturn{{g.ID, 5}}, l); s.remaining(l) != 5 {
			t.Fatal("an expired lease was returned")
		}

		s.drain()
	})
}

// A bucket does not refill the tokens of a lease until the lease ends.
func TestBucketRefillsLeasedTokensOnlyAfterTheLease(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 10_000))
		s.lease(4, 20_000, nil, l)

		for _, step := range []struct {
			after fsm.Time
			want  uint32
		}{{0, 6}, {10_000, 6}, {9999, 6}, {1, 6}, {999, 6}, {1, 7}, {3000, 10}} {
			s.now += step.after
			s.wantRemaining(l, step.want)
		}

		s.drain()
	})
}

func TestResetKeepsLeases(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, long))
		s.take(4, l)

		g := s.lease(3, 30_000, nil, l)
		s.reset(l.Key)
		s.check()
		s.wantRemaining(l, 7)
		s.lease(0, 1, []LeaseReturn{{g.ID, 2}}, l)
		s.wantRemaining(l, 9)
		s.drain()
	})
}

// After a change of the algorithm, used and leased tokens still count.
func TestLeasesSurviveAChangeOfAlgorithm(t *testing.T) {
	for _, before := range leasable {
		eachAlgorithm(t, leasable, func(t *testing.T, after Algorithm) {
			if before == after {
				return
			}

			s := newShard(t)
			l := limit(1, params(before, 10, long))
			s.take(4, l)

			g := s.lease(3, 30_000, nil, l)
			l.Params = params(after, 10, long)
			s.wantRemaining(l, 3)
			s.take(0, l)
			s.check()
			s.lease(0, 1, []LeaseReturn{{g.ID, 2}}, l)
			s.wantRemaining(l, 5)
			s.drain()
		})
	}
}
