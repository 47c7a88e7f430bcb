package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// leasable lists the algorithms that support leases.
var leasable = []Algorithm{TokenBucket, SlidingWindow, SlidingLog, FixedWindow, LeakyBucket}

// longWindow is long enough that no token refills while a test advances the time by a minute.
const longWindow fsm.Millis = 3600_000

// remaining returns the number of free tokens of a limit.
func (s *shard) remaining(l Limit) uint32 {
	s.t.Helper()
	return s.peek(0, l).Limits[0].Remaining
}

func (s *shard) wantRemaining(l Limit, want uint32) {
	s.t.Helper()
	if got := s.remaining(l); got != want {
		s.t.Fatalf("%d remaining, want %d", got, want)
	}
}

func TestSettleConfirmsOrCharges(t *testing.T) {
	tests := []struct {
		name      string
		mode      SettleMode
		actual    uint32
		want      SettleResult
		remaining uint32
	}{
		{"confirm", Confirm, 0, SettleResult{}, 6},
		{"confirm ignores actual", Confirm, 9, SettleResult{}, 6},
		{"the same", Charge, 4, SettleResult{}, 6},
		{"less", Charge, 1, SettleResult{Refunded: 3}, 9},
		{"refund", Charge, 0, SettleResult{Refunded: 4}, 10},
		{"more", Charge, 7, SettleResult{Charged: 3}, 3},
		{"more than there is", Charge, 15, SettleResult{Charged: 11}, 0},
	}

	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
				s := newShard(t)
				l := limit(1, params(a, 10, longWindow))

				r := s.reserve(0, 60_000, 4, l)
				if !r.Allowed || r.Hold == 0 || r.Limits[0].Remaining != 6 {
					t.Fatalf("reserve(4) = %+v, want allowed with a hold and 6 remaining", r)
				}

				req := SettleRequest{ID: r.Hold, Mode: test.mode, Actual: test.actual, Keys: []Key{l.Key}}
				if got := s.settle(req); got != test.want {
					t.Fatalf("settle: %+v, want %+v", got, test.want)
				}

				s.wantRemaining(l, test.remaining)
				if r := s.do(OpSettle, &req); r.Code != fsm.NotFound {
					t.Fatalf("settled twice: %v", r.Code)
				}

				s.now += 60_000
				s.wantRemaining(l, test.remaining) // nothing is left to refund
				s.check()
				s.drain()
			})
		})
	}
}

// After a charge beyond the limit, nothing is free until the debt has been refilled.
func TestNothingIsFreeUntilDebtIsRefilled(t *testing.T) {
	s := newShard(t)
	l := limit(1, bucket(10, 10, 10_000))
	hold := s.reserve(0, 60_000, 10, l).Hold

	s.settle(SettleRequest{ID: hold, Mode: Charge, Actual: 15, Keys: []Key{l.Key}})
	if r := s.take(1, l).Limits[0]; !r.Denied || r.RetryIn != 6000 || r.ResetIn != 15_000 || r.Used != 15 {
		t.Fatalf("take(1) in debt = %+v, want denied with RetryIn 6000, ResetIn 15000 and 15 used", r)
	}

	s.now += 6000
	if !s.take(1, l).Allowed {
		t.Fatal("denied after the debt was refilled")
	}
}

func TestExpiredReservationIsRefunded(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		s.reserve(0, 5000, 4, l)
		s.now += 4999
		s.wantRemaining(l, 6)
		s.now++
		s.wantRemaining(l, 10)
		s.drain()
	})
}

// An operation can outlast the TTL of its reservation. Its cost can still be charged, once, within an hour after the
// reservation expired.
func TestExpiredReservationCanStillBeCharged(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		hold := s.reserve(0, 5000, 4, l).Hold
		req := &SettleRequest{ID: hold, Mode: Charge, Actual: 2, Keys: []Key{l.Key}}
		s.now += 5000
		if r := s.do(OpSettle, &SettleRequest{ID: hold, Mode: Confirm, Keys: req.Keys}); r.Code != fsm.NotFound {
			t.Fatalf("confirmed after its tokens were given back: %v", r.Code)
		}
		if got := s.settle(*req); got != (SettleResult{Charged: 2}) {
			t.Fatalf("late settle = %+v, want 2 charged", got)
		}
		s.wantRemaining(l, 8)
		if r := s.do(OpSettle, req); r.Code != fsm.NotFound {
			t.Fatalf("charged twice: %v", r.Code)
		}
		s.check()
		s.drain()

		s = newShard(t)
		req.ID = s.reserve(0, 5000, 4, l).Hold
		s.now += 5000 + lateChargeMillis
		if r := s.do(OpSettle, req); r.Code != fsm.NotFound {
			t.Fatalf("charged more than an hour after the reservation expired: %v", r.Code)
		}
	})
}

// Settling one reservation also refunds others that have expired.
func TestSettleRefundsExpiredReservations(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		s.reserve(1, 1000, 3, l)
		s.reserve(2, 2000, 3, l)
		s.now += 1500
		s.settle(SettleRequest{ID: 2, Mode: Confirm, Keys: []Key{l.Key}})
		s.wantRemaining(l, 7)
		s.check()
	})
}

// A retry whose first response was lost gets the same response, and no tokens are taken again.
func TestRepeatedReserveTakesTokensOnce(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		one := limit(1, params(a, 10, longWindow))
		two := limit(2, params(a, 10, longWindow))
		for range 3 {
			r := s.reserve(77, 60_000, 4, one, two)
			if !r.Allowed || r.Hold != 77 || r.Limits[0].Used != 4 || r.Limits[1].Used != 4 {
				t.Fatalf("reserve(77) = %+v, want hold 77 with 4 used in both limits", r)
			}
		}

		if r := s.reserve(78, 60_000, 4, one, two); r.Hold != 78 || r.Limits[0].Used != 8 {
			t.Fatalf("reserve(78) = %+v, want hold 78 with 8 used", r)
		}
		if r := s.reserve(77, 60_000, 4, one, two); !r.Allowed || r.Limits[0].Used != 8 {
			t.Fatalf("repeated reserve(77) = %+v, want allowed with 8 used", r)
		}

		s.check()
		s.drain()
	})
}

func TestReserveTakesFromAllLimitsOrNone(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		wide := limit(1, params(a, 10, longWindow))
		narrow := limit(2, params(a, 3, longWindow))

		r := s.reserve(7, 60_000, 4, wide, narrow)
		if r.Allowed || r.Hold != 0 || !r.Limits[1].Denied || r.Limits[1].RetryIn != -1 {
			t.Fatalf("reserve(4) = %+v, want denied forever by the narrow limit", r)
		}
		if s.rows() != 0 {
			t.Fatalf("rows were stored: %x", s.liveStore.Keys)
		}

		narrow.Shadow = true
		if r := s.reserve(7, 60_000, 4, wide, narrow); !r.Allowed || r.Limits[0].Used != 4 || r.Limits[1].Used != 0 {
			t.Fatalf("reserve(4) with a shadow limit = %+v, want allowed and only the enforced limit charged", r)
		}

		s.settle(SettleRequest{ID: 7, Mode: Charge, Keys: []Key{wide.Key, narrow.Key}})
		s.wantRemaining(wide, 10)
		s.wantRemaining(narrow, 3)
		s.check()
		s.drain()
	})
}

func TestHoldsOfOneEntryHaveDifferentIDs(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(TokenBucket, 10, longWindow))
	req := &ReserveRequest{TTL: 1000, TakeRequest: TakeRequest{1, []Limit{l}}}
	out := s.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: []fsm.Call{call(OpReserve, req), call(OpReserve, req)}}}})

	first := decoded(s, out.Frames[0].Results[0], DecodeTakeResult)
	second := decoded(s, out.Frames[0].Results[1], DecodeTakeResult)
	if first.Hold == second.Hold || second.Limits[0].Used != 2 {
		t.Fatalf("reservations = %+v and %+v, want different holds and 2 used", first, second)
	}
}

func TestSettleOfUnknownReservationFails(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(TokenBucket, 10, longWindow))

	req := &SettleRequest{ID: 5, Mode: Charge, Keys: []Key{l.Key}}
	if r := s.do(OpSettle, req); r.Code != fsm.NotFound {
		t.Fatalf("unknown counter: got %v, want NotFound", r.Code)
	}

	s.reserve(4, 1000, 1, l)
	if r := s.do(OpSettle, req); r.Code != fsm.NotFound {
		t.Fatalf("unknown reservation: got %v, want NotFound", r.Code)
	}

	grant := s.lease(2, 1000, nil, l)
	req.ID = grant.ID
	if r := s.do(OpSettle, req); r.Code != fsm.NotFound {
		t.Fatalf("id of a lease: got %v, want NotFound", r.Code)
	}

	s.wantRemaining(l, 7)
}

func TestSlotsAreFreedByReleaseOrExpiry(t *testing.T) {
	s := newShard(t)
	l := limit(1, params(Concurrency, 3, 10_000))

	first := s.take(2, l)
	if !first.Allowed || first.Hold == 0 || first.Limits[0].ResetIn != 10_000 {
		t.Fatalf("take(2) = %+v, want allowed with a hold and ResetIn 10000", first)
	}

	s.now += 4000
	second := s.take(1, l)
	if r := s.take(2, l).Limits[0]; !r.Denied || r.RetryIn != 6000 || r.ResetIn != 10_000 {
		t.Fatalf("take(2) with no free slot = %+v, want denied with RetryIn 6000 and ResetIn 10000", r)
	}

	// Confirming does not release the slot.
	s.settle(SettleRequest{ID: second.Hold, Mode: Confirm, Keys: []Key{l.Key}})
	s.wantRemaining(l, 0)

	// The actual cost does not matter for slots.
	if r := s.settle(SettleRequest{ID: second.Hold, Mode: Charge, Actual: 9, Keys: []Key{l.Key}}); r != (SettleResult{Refunded: 1}) {
		t.Fatalf("release = %+v, want 1 refunded", r)
	}

	s.wantRemaining(l, 1)
	s.check()
	s.now += 5999
	s.wantRemaining(l, 1)
	s.now++ // the first hold expires, as if its caller had crashed
	s.wantRemaining(l, 3)

	r := s.do(OpSettle, &SettleRequest{ID: first.Hold, Mode: Charge, Keys: []Key{l.Key}})
	if r.Code != fsm.NotFound {
		t.Fatalf("released after it expired: got %v, want NotFound", r.Code)
	}

	s.check()
	s.drain()
}

// A reserved concurrency slot is held for the Window of its limit, not for the TTL of the reservation.
func TestReservedSlotsLastForLimitWindow(t *testing.T) {
	s := newShard(t)
	slots := limit(1, params(Concurrency, 3, 10_000))
	tokens := limit(2, params(TokenBucket, 100, longWindow))
	r := s.reserve(0, 1000, 2, slots, tokens)
	s.settle(SettleRequest{ID: r.Hold, Mode: Confirm, Keys: []Key{slots.Key, tokens.Key}})
	s.now += 9999
	s.wantRemaining(slots, 1)
	s.wantRemaining(tokens, 98)
	s.settle(SettleRequest{ID: r.Hold, Mode: Charge, Keys: []Key{slots.Key, tokens.Key}})
	s.wantRemaining(slots, 3)
	s.wantRemaining(tokens, 98) // confirmed tokens stay used
	s.check()
}
