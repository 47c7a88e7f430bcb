package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestLeaseGrantsAtMostHalfOfFreeTokens(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		for i, want := range []uint32{5, 3, 1, 1, 0} { // half, rounded up
			grant := s.lease(100, 30_000, nil, l)
			if grant.Granted != want || !grant.Leasable || (grant.ID != 0) != (want > 0) || grant.State.Allowed != (want > 0) {
				t.Fatalf("lease %d: %+v, want %d", i, grant, want)
			}
			if want > 0 && grant.TTL != 30_000 {
				t.Fatalf("lease %d lasts %d ms, want 30000", i, grant.TTL)
			}
		}

		if r := s.take(1, l); r.Allowed {
			t.Fatalf("allowed although all tokens are leased: %+v", r)
		}

		s.check()
		s.drain()
	})
}

func TestLeaseGrantsAtMostRequestedTokens(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		if grant := s.lease(2, 1, nil, l); grant.Granted != 2 || grant.State.Limits[0].Remaining != 8 {
			t.Fatalf("lease(2) = %+v, want 2 granted and 8 remaining", grant)
		}

		if grant := s.lease(0, 1, nil, l); grant.Granted != 0 || grant.ID != 0 {
			t.Fatalf("lease(0) = %+v, want no lease", grant)
		}
	})
}

// The limit with the fewest free tokens determines the size of the lease. If it has none, no tokens are taken from the others.
func TestLeaseIsCappedByLimitWithFewestTokens(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		wide := limit(1, params(a, 100, longWindow))
		narrow := limit(2, params(a, 2, longWindow))
		if grant := s.lease(50, 1000, nil, wide, narrow); grant.Granted != 1 {
			t.Fatalf("lease(50) = %+v, want 1 token granted", grant)
		}

		s.take(1, narrow)
		if grant := s.lease(50, 1000, nil, wide, narrow); grant.Granted != 0 || grant.State.Limits[0].Denied || !grant.State.Limits[1].Denied {
			t.Fatalf("lease(50) = %+v, want nothing granted, denied only by the narrow limit", grant)
		}

		s.wantRemaining(wide, 99)
		narrow.Shadow = true
		if grant := s.lease(50, 1000, nil, wide, narrow); grant.Granted != 50 || !grant.State.Limits[1].Denied {
			t.Fatalf("a shadow limit must not reduce the lease: %+v", grant)
		}

		s.check()
		s.drain()
	})
}

// Tokens leased from a window can only be used in that window.
func TestLeaseEndsAtWindowBoundary(t *testing.T) {
	eachAlgorithm(t, []Algorithm{FixedWindow, SlidingWindow}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 1000))
		s.now = 1_700_000_000_900
		if grant := s.lease(4, 30_000, nil, l); grant.TTL != 100 || grant.Granted != 4 {
			t.Fatalf("got %+v, want 4 tokens for 100 ms", grant)
		}

		s.now += 99
		if grant := s.lease(1, 30_000, nil, l, limit(2, params(TokenBucket, 10, 1000))); grant.TTL != 1 {
			t.Fatalf("the lease must end with the first window that ends: %+v", grant)
		}

		s.drain()
	})

	s := newShard(t)
	if grant := s.lease(4, 30_000, nil, limit(1, params(SlidingLog, 10, 1000))); grant.TTL != 30_000 {
		t.Fatalf("lease on a sliding log = %+v, want the full TTL", grant)
	}
}

func TestConcurrencyCannotBeLeased(t *testing.T) {
	s := newShard(t)
	tokens := limit(1, params(TokenBucket, 10, longWindow))
	slots := limit(2, params(Concurrency, 10, longWindow))
	if grant := s.lease(4, 1000, nil, tokens, slots); grant.Leasable || grant.Granted != 0 || grant.ID != 0 {
		t.Fatalf("got %+v, want nothing leased", grant)
	}
	if s.rows() != 0 {
		t.Fatalf("rows were stored: %x", s.liveStore.Keys)
	}
}

func TestUnusedLeasedTokensAreReturnedOnce(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 20, longWindow))
		first := s.lease(8, MaxLeaseMillis, nil, l)
		second := s.lease(4, MaxLeaseMillis, nil, l)
		s.wantRemaining(l, 8)

		grant := s.lease(0, 1, []LeaseReturn{{first.ID, 5}}, l)
		if grant.State.Limits[0].Remaining != 13 {
			t.Fatalf("after returning 5 of 8 leased tokens: got %+v, want 13 remaining", grant)
		}

		if s.lease(0, 1, []LeaseReturn{{first.ID, 5}}, l); s.remaining(l) != 13 {
			t.Fatal("a lease was returned twice")
		}
		if s.lease(0, 1, []LeaseReturn{{second.ID, 999}, {12345, 999}}, l); s.remaining(l) != 17 {
			t.Fatalf("%d free: more was returned than leased", s.remaining(l))
		}

		// Returned tokens can be leased again in the same request.
		third := s.lease(17, MaxLeaseMillis, nil, l)
		if grant := s.lease(20, MaxLeaseMillis, []LeaseReturn{{third.ID, third.Granted}}, l); grant.Granted != 9 {
			t.Fatalf("got %+v, want 9 tokens", grant)
		}

		s.check()
		s.drain()
	})
}

// When a lease ends without being returned, all its tokens count as used.
func TestExpiredLeaseCountsAsUsed(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 24*longWindow))
		grant := s.lease(5, MaxLeaseMillis, nil, l)
		s.now += MaxLeaseMillis

		s.wantRemaining(l, 5)
		if s.lease(0, 1, []LeaseReturn{{grant.ID, 5}}, l); s.remaining(l) != 5 {
			t.Fatal("an expired lease was returned")
		}

		s.drain()
	})
}

// A bucket does not refill the tokens of a lease until the lease ends.
func TestBucketRefillsLeasedTokensOnlyAfterLeaseEnds(t *testing.T) {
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
		l := limit(1, params(a, 10, longWindow))
		s.take(4, l)

		grant := s.lease(3, 30_000, nil, l)
		s.reset(l.Key)
		s.check()
		s.wantRemaining(l, 7)
		s.lease(0, 1, []LeaseReturn{{grant.ID, 2}}, l)
		s.wantRemaining(l, 9)
		s.drain()
	})
}

// After a change of the algorithm, used and leased tokens still count against the limit.
func TestLeasesSurviveAlgorithmChange(t *testing.T) {
	for _, before := range leasable {
		eachAlgorithm(t, leasable, func(t *testing.T, after Algorithm) {
			if before == after {
				return
			}

			s := newShard(t)
			l := limit(1, params(before, 10, longWindow))
			s.take(4, l)

			grant := s.lease(3, 30_000, nil, l)
			l.Params = params(after, 10, longWindow)
			s.wantRemaining(l, 3)
			s.take(0, l)
			s.check()
			s.lease(0, 1, []LeaseReturn{{grant.ID, 2}}, l)
			s.wantRemaining(l, 5)
			s.drain()
		})
	}
}
