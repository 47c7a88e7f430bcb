package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Each test in this file reproduces a bug in which a counter became wrong.

// A sliding log entry with zero tokens cannot be decoded, so storing one would halt the replica.
func TestZeroWeightAddsNoEntryToSlidingLog(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(SlidingLog, 5, 1000))
	for range 2 {
		if !s.take(0, l).Allowed {
			t.Fatal("a request of weight 0 was denied")
		}
	}
}

// A bucket must not refill reserved tokens, because a later refund would then make them available twice.
func TestRefundDoesNotExceedBurst(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 1000))
		hold := s.reserve(0, 60_000, 5, l).Hold
		s.now += 5000

		admitted := 0
		for range 10 {
			if s.take(1, l).Allowed {
				admitted++
			}
		}

		s.settle(SettleRequest{ID: hold, Mode: Charge, Keys: []Key{l.Key}})
		for range 10 {
			if s.take(1, l).Allowed {
				admitted++
			}
		}

		if admitted != 10 {
			t.Fatalf("%d tokens were allowed at the same time, want 10", admitted)
		}
	})
}

// A lease may be used until its last moment, so the row must be kept until the bucket has refilled after that.
func TestSweepAtEndOfLeaseKeepsCounter(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 100, 1000))
		if grant := s.lease(50, MaxLeaseMillis, nil, l); grant.Granted != 50 {
			t.Fatalf("Granted = %d, want 50", grant.Granted)
		}

		s.now += MaxLeaseMillis
		s.sweep()
		if s.take(51, l).Allowed {
			t.Fatal("more than the burst was allowed within a millisecond")
		}
		if !s.take(50, l).Allowed {
			t.Fatal("tokens that were not leased are not free")
		}

		s.drain()
	})
}

// If a charge exceeds its reservation, the sweep must keep the counter until the extra tokens have been refilled.
func TestSweepKeepsDebt(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket, FixedWindow, SlidingLog, SlidingWindow}, func(t *testing.T, a Algorithm) {
		for _, weight := range []uint32{0, 1} {
			s := newShard(t)
			l := limit(1, params(a, 10, 3600_000))
			hold := s.reserve(0, 1000, weight, l).Hold
			s.now += 500
			s.settle(SettleRequest{ID: hold, Mode: Charge, Actual: 10, Keys: []Key{l.Key}})
			s.now += 400_000

			s.sweep()
			if s.take(9, l).Allowed {
				t.Fatalf("the sweep deleted a counter with debt (%d reserved)", weight)
			}
			s.drain()
		}
	})
}

// A charge for a past window must not depend on whether there was another request in between.
func TestLateChargeIsIndependentOfInterveningRequests(t *testing.T) {
	eachAlgorithm(t, []Algorithm{FixedWindow, SlidingWindow}, func(t *testing.T, a Algorithm) {
		var remaining [2]uint32
		for between := range remaining {
			s := newShard(t)
			l := limit(1, params(a, 10, 1000))
			hold := s.reserve(0, 60_000, 1, l).Hold

			s.now += 1000
			if between == 1 {
				s.take(0, l)
			}

			s.settle(SettleRequest{ID: hold, Mode: Charge, Actual: 4, Keys: []Key{l.Key}})
			remaining[between] = s.take(0, l).Limits[0].Remaining
		}

		if remaining[0] != remaining[1] {
			t.Fatalf("%d free without a request in between, %d with one", remaining[0], remaining[1])
		}
	})
}

// Reset clears the usage, but leased tokens may still be used and stay deducted.
func TestResetKeepsLeasedTokensDeducted(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket, FixedWindow, SlidingLog, SlidingWindow}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, 3600_000))
		grant := s.lease(5, MaxLeaseMillis, nil, l)

		s.reset(l.Key)
		if got := s.take(0, l).Limits[0].Remaining; got != 5 {
			t.Fatalf("%d free with a lease of 5, want 5", got)
		}
		if !s.take(5, l).Allowed || s.take(1, l).Allowed {
			t.Fatal("want exactly 5 free tokens after the reset")
		}

		s.lease(0, 1, []LeaseReturn{{ID: grant.ID, Unused: 5}}, l)
		if !s.take(5, l).Allowed || s.take(1, l).Allowed {
			t.Fatal("want exactly 5 free tokens after the lease was returned")
		}
	})
}

// Concurrency limits count slots, not tokens, so leases of the previous algorithm must not affect them.
func TestChangeToConcurrencyDropsLeases(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(TokenBucket, 10, 1000))
	grant := s.lease(5, MaxLeaseMillis, nil, l)

	l.Params = params(Concurrency, 3, 60_000)
	if !s.take(3, l).Allowed {
		t.Fatal("take(3) with 3 free slots was denied")
	}

	s.check()
	s.lease(1, 1000, []LeaseReturn{{ID: grant.ID, Unused: 5}}, l)
	s.check()
	if s.take(1, l).Allowed {
		t.Fatal("returning a lease freed a slot")
	}
}

// A charge can be any 32-bit number and a window can last a year, so their product can exceed 64 bits.
func TestHugeChargeSaturates(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket, FixedWindow, SlidingLog, SlidingWindow}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, MaxWindow))
		for id := range uint64(3) {
			s.reserve(id+1, 60_000, 0, l)
		}

		for id := range uint64(3) {
			s.settle(SettleRequest{ID: id + 1, Mode: Charge, Actual: 1<<32 - 1, Keys: []Key{l.Key}})
			if r := s.take(1, l); r.Allowed || r.Limits[0].Remaining != 0 || r.Limits[0].RetryIn <= 0 {
				t.Fatalf("got %+v, want denied with nothing remaining", r)
			}
			l.Window-- // changed rules rescale the debt
		}

		s.check()
	})
}

// The highest rate can be combined with the longest window if the algorithm does not multiply the two. Nothing may
// overflow, even if the limit switches to another algorithm while tokens are leased.
func TestHighestRateInLongestWindow(t *testing.T) {
	eachAlgorithm(t, []Algorithm{FixedWindow, SlidingWindow}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, MaxRate, MaxWindow))

		r := s.take(MaxRate-1, l)
		if !r.Allowed || r.Limits[0].Remaining != 1 {
			t.Fatalf("take(MaxRate-1) = %+v, want allowed with 1 remaining", r)
		}

		if r := s.take(2, l); r.Allowed || r.Limits[0].RetryIn <= 0 || r.Limits[0].RetryIn > 2*MaxWindow {
			t.Fatalf("take(2) with 1 remaining = %+v, want denied with RetryIn within two windows", r)
		}

		s.now += fsm.Time(r.Limits[0].ResetIn)
		s.lease(MaxRate, MaxLeaseMillis, nil, l)

		for _, p := range []Params{bucket(1, 1, MaxWindow), params(SlidingWindow, MaxRate, 1), params(FixedWindow, MaxRate, MaxWindow)} {
			l.Params = p
			if s.take(MaxRate, l).Allowed {
				t.Fatalf("half of the tokens are leased, but %+v allows all", p)
			}
		}

		s.check()
	})
}

// Converting the tokens of a short window to the bucket units of a long window must not overflow.
func TestHoldsSurviveChangeToLongerWindow(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket}, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, MaxRate, 1000))
		s.lease(MaxRate, MaxLeaseMillis, nil, l)
		s.reserve(7, 60_000, MaxRate/2, l)

		l.Params = params(a, 1, MaxWindow)
		if s.take(1, l).Allowed {
			t.Fatal("allowed although all tokens are leased or reserved")
		}

		s.settle(SettleRequest{ID: 7, Mode: Charge, Keys: []Key{l.Key}})
		if s.take(1, l).Allowed {
			t.Fatal("allowed although all tokens are leased")
		}

		s.check()
	})
}

// The expiry index stores 48 bits of time. A later time would wrap around.
func TestExpiryIsClampedToIndexRange(t *testing.T) {
	s := newShard(t)
	l := limit(1, bucket(1, 100_000_000, MaxWindow))
	s.take(100_000_000, l)
	if at := s.open(s.liveStore).NextExpiry(); at != maxExpiry {
		t.Fatalf("next expiry is %d, want the maximum; now is %d", at, s.now)
	}
}

// An expired reservation was refunded, so the same id can be used for a new one.
func TestReservationIDCanBeReusedAfterExpiry(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(FixedWindow, 10, 3600_000))
	s.reserve(7, 1000, 6, l)

	s.now += 1000
	if got := s.reserve(7, 1000, 6, l).Limits[0].Used; got != 6 {
		t.Fatalf("%d used, want 6", got)
	}

	s.settle(SettleRequest{ID: 7, Mode: Confirm, Keys: []Key{l.Key}})
}

// A retried reservation can still be settled if the algorithm changed between the attempts.
func TestReservationCanBeRepeatedUnderAnotherAlgorithm(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(FixedWindow, 10, 3600_000))
	s.reserve(7, 1000, 6, l)
	l.Params = params(TokenBucket, 10, 3600_000)
	s.reserve(7, 1000, 6, l)
	s.settle(SettleRequest{ID: 7, Mode: Confirm, Keys: []Key{l.Key}})
}

// A concurrency limit with no free slot must deny the request. If it returned an error instead, clients that fail open
// would allow the request.
func TestFullConcurrencyLimitDeniesInsteadOfFailing(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(Concurrency, MaxListLength, longWindow))
	s.take(MaxListLength, l)

	stored := "\x01" + string(l.Key[:])
	decoded, err := decodeRow(s.liveStore.Keys[stored])
	if err != nil {
		t.Fatal(err)
	}

	r := decoded.(*row)
	whole := r.holds[0]
	r.holds = r.holds[:0]
	for id := range uint64(MaxListLength) { // as if each slot had been taken by its own request
		r.holds = append(r.holds, hold{kind: slot, id: 1<<40 + id, n: 1, at: whole.at, until: whole.until})
	}

	s.liveStore.Keys[stored], s.reopenedStore.Keys[stored] = r.Append(nil), r.Append(nil)
	s.machine = s.open(s.liveStore)
	if got := s.reserve(0, 1000, 1, l); got.Allowed {
		t.Errorf("allowed without a free slot: %+v", got)
	}
}

func TestExpiredHoldsDoNotCountTowardsHoldLimit(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(FixedWindow, 10, MaxWindow))
	s.reserve(0, 1000, 0, l)
	// Write the other holds directly into the stores, because ten thousand commands would take seconds.
	stored := "\x01" + string(l.Key[:])
	decoded, err := decodeRow(s.liveStore.Keys[stored])
	if err != nil {
		t.Fatal(err)
	}
	r := decoded.(*row)
	for id := range uint64(MaxListLength - 1) {
		r.holds = append(r.holds, hold{kind: reserved, id: 1<<40 + id, at: s.now, until: s.now + 1000})
	}
	s.liveStore.Keys[stored] = r.Append(nil)
	s.reopenedStore.Keys[stored] = r.Append(nil)
	s.machine = s.open(s.liveStore)

	req := &ReserveRequest{TTL: 1000, TakeRequest: TakeRequest{Weight: 0, Limits: []Limit{l}}}
	if r := s.do(OpReserve, req); r.Code != fsm.Exhausted {
		t.Fatalf("reserve with a full list: got %v %s, want Exhausted", r.Code, r.Body)
	}
	if r := s.do(OpLease, &LeaseRequest{Want: 1, TTL: 1, Limits: []Limit{l}}); r.Code != fsm.Exhausted {
		t.Fatalf("lease with a full list: got %v %s, want Exhausted", r.Code, r.Body)
	}
	s.now += 1000
	if r := s.do(OpReserve, req); r.Code != fsm.OK {
		t.Fatalf("reserve after the holds expired: %v %s", r.Code, r.Body)
	}
}
