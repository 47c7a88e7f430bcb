package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Clients with different rates can share a counter, for example the counter of an IP address. The rules (rate, window and
// burst) applied to that counter then change with each request.
func TestAlternatingRulesStayWithinHigherLimit(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		small := limit(1, params(a, 10, longWindow))

		large := limit(1, params(a, 1000, longWindow))
		admitted := 0
		for range 100 {
			s.take(1, small)
			for _, n := range []uint32{900, 90, 9, 1} {
				if s.take(n, large).Allowed {
					admitted += int(n)
				}
			}
			s.now++
		}

		if admitted > 1000 {
			t.Fatalf("%d tokens were allowed, want at most 1000", admitted)
		}

		s.now += 3 * fsm.Time(longWindow)
		s.wantRemaining(large, 1000)
		s.check()
		s.drain()
	})
}

func TestLeaseAboveLoweredLimitCausesNoDebt(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		for _, nextAlgorithm := range leasable {
			s := newShard(t)
			s.lease(1000, 1000, nil, limit(1, params(a, 1000, longWindow)))
			lowered := limit(1, params(nextAlgorithm, 10, longWindow))
			s.take(1, lowered)

			s.now += 3 * fsm.Time(longWindow)
			if r := s.take(10, lowered); !r.Allowed {
				t.Fatalf("%s: denied three windows after the limit was lowered: %+v", nextAlgorithm, r.Limits)
			}
			s.drain()
		}
	})
}

func TestReservationsSurviveAlgorithmChange(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		for _, nextAlgorithm := range leasable {
			s := newShard(t)
			before := limit(1, params(a, 10, longWindow))
			after := limit(1, params(nextAlgorithm, 10, longWindow))
			s.take(1, before)
			s.reserve(7, 1000, 5, before)
			s.wantRemaining(after, 4)

			s.take(0, after)
			if s.reserve(7, 1000, 5, after); s.take(0, after).Limits[0].Remaining != 4 {
				t.Fatalf("%s: a repeated reservation took tokens again", nextAlgorithm)
			}

			s.settle(SettleRequest{ID: 7, Mode: Charge, Actual: 8, Keys: []Key{after.Key}})
			s.wantRemaining(after, 1)
			s.check()
			s.drain()
		}
	})
}

// A row written by an older version may have no stored burst. Multiplying that row's window by the burst of the new rules must
// not overflow.
func TestRuleChangeDoesNotOverflowRowWithoutStoredBurst(t *testing.T) {
	for _, a := range []Algorithm{TokenBucket, LeakyBucket} {
		s := newShard(t)
		l := limit(1, params(a, 100, MaxWindow))
		s.take(1, l)

		key := "\x01" + string(l.Key[:])
		stored, err := decodeRow(s.liveStore.Keys[key])
		if err != nil {
			t.Fatal(err)
		}

		*stored.(*row).state.(bucketState).capacity() = bucketSize{}
		s.liveStore.Keys[key], s.reopenedStore.Keys[key] = stored.Append(nil), stored.Append(nil)
		s.machine = s.open(s.liveStore)
		if r := s.take(1, limit(1, params(a, MaxRate, 1000))); !r.Allowed {
			t.Errorf("%s: take(1) under the new rules = %+v, want allowed", a, r.Limits)
		}
	}
}
