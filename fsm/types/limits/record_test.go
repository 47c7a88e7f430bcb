package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func (s *shard) record(tokens int64, limits ...Limit) TakeResult {
	s.t.Helper()
	return decoded(s, s.do(OpRecord, &RecordRequest{tokens, limits}), DecodeTakeResult)
}

// The record command charges usage in full, even if it exceeds the limit.
func TestRecordedUsageCanExceedLimit(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		if r := s.record(7, l); !r.Allowed || r.Limits[0].Remaining != 3 {
			t.Fatalf("record(7) with a limit of 10 = %+v, want allowed with 3 remaining", r)
		}

		if r := s.record(7, l); r.Allowed || r.Limits[0].Remaining != 0 {
			t.Fatalf("second record(7) with a limit of 10 = %+v, want denied with 0 remaining", r)
		}
		if s.take(0, l).Allowed {
			t.Fatal("a request of weight 0 was allowed although the usage exceeds the limit")
		}

		s.record(-5, l)
		s.wantRemaining(l, 1)
		s.record(-100, l)
		s.wantRemaining(l, 10)
		s.check()
		s.drain()
	})
}

func TestCreditDoesNotReturnHeldTokens(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 10, longWindow))
		s.take(2, l)
		s.reserve(1, 1000, 4, l)
		s.lease(2, 1000, nil, l)

		s.record(-10, l)
		s.wantRemaining(l, 4)

		s.take(4, l)
		s.settle(SettleRequest{ID: 1, Mode: Charge, Keys: []Key{l.Key}})
		s.wantRemaining(l, 4)
		s.check()
	})
}

func TestCreditOnUnusedCounterStoresNothing(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		if r := s.record(-3, limit(1, params(a, 10, longWindow))); !r.Allowed || r.Limits[0].Remaining != 10 || s.rows() != 0 {
			t.Fatalf("record(-3) = %+v with %d stored rows, want 10 remaining and no rows", r, s.rows())
		}
	})
}

// A limit with CountDenied counts the tokens that it denies. The other limits of the request are not charged.
func TestCountDeniedCountsDeniedTokens(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		for name, allowed := range map[string]func(s *shard, n uint32, l ...Limit) bool{
			"take":    func(s *shard, n uint32, l ...Limit) bool { return s.take(n, l...).Allowed },
			"reserve": func(s *shard, n uint32, l ...Limit) bool { return s.reserve(0, 1000, n, l...).Allowed },
		} {
			s := newShard(t)
			strict := limit(1, params(a, 1000, longWindow))
			other := limit(2, params(a, 10_000, longWindow))

			strict.CountDenied = true
			if !allowed(s, 0, strict) || !allowed(s, 700, strict, other) || !allowed(s, 0, strict) {
				t.Fatalf("%s: denied within the limit", name)
			}
			if allowed(s, 700, strict, other) {
				t.Fatalf("%s: 1400 of 1000 were allowed", name)
			}
			if allowed(s, 0, strict) {
				t.Errorf("%s: denied tokens were not counted", name)
			}

			s.now++ // reservations have not expired
			s.wantRemaining(other, 9300)
			s.check()
		}
	})
}

// Leased or reserved tokens may be given back long before the limit refills.
func TestRetryInConsidersTokensThatMayBeReturned(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 5, longWindow))
		s.take(1, l)

		grant := s.lease(4, 1000, nil, l)
		r := s.take(4, l)
		if r.Allowed || r.Limits[0].RetryIn != 1000 {
			t.Fatalf("%d tokens are leased for 1000 ms: RetryIn is %d, want 1000", grant.Granted, r.Limits[0].RetryIn)
		}

		s.lease(0, 1000, []LeaseReturn{{ID: grant.ID, Unused: grant.Granted}}, l)
		if !s.take(4, l).Allowed {
			t.Fatal("denied after all tokens were returned")
		}
	})
}

// countingState wraps a state and counts the calls of ready.
type countingState struct {
	state
	readyCalls int
}

func (a *countingState) ready(p *Params, now fsm.Time, n int64, holds []hold) fsm.Time {
	a.readyCalls++
	return a.state.ready(p, now, n, holds)
}

// RetryIn is computed in the apply loop of every replica, so it must be fast even with many holds.
func TestRetryInIsFastWithManyHolds(t *testing.T) {
	p := params(SlidingLog, MaxListLength, longWindow)
	a := &countingState{state: newState(SlidingLog)}
	r := &row{alg: SlidingLog, state: a}
	r.state.advance(&p, epoch, 0)

	for i := range fsm.Time(MaxListLength) {
		r.state.take(epoch+i, 1)
		r.add(hold{kind: reserved, id: uint64(i), n: 1, at: epoch + i, until: epoch + 60_000 + i})
	}

	if at, want := r.ready(&p, epoch+MaxListLength, MaxListLength), epoch+60_000+MaxListLength-1; at != want {
		t.Errorf("ready at %d, want %d", at, want)
	}
	if a.readyCalls > 20 {
		t.Errorf("ready was called %d times, want at most 20", a.readyCalls)
	}
}
