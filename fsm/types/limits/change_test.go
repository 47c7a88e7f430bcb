package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Clients with different rates can share a counter, for example the counter of an address. Its rules then change with
// each request.
func TestAlternatingRulesAllowNoMoreThanTheHigherLimit(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		small := limit(1, params(a, 10, long))

		large := limit(1, params(a, 1000, long))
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

		s.now += 3 * fsm.Time(long)
		s.wantRemaining(large, 1000)
		s.check()
		s.drain()
	})
}

func TestLeaseBeyondALoweredLimitCausesNoDebt(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		for _, b := range leasable {
			s := newShard(t)
			s.lease(1000, 1000, nil, limit(1, params(a, 1000, long)))
			lowered := limit(1, params(b, 10, long))
			s.take(1, lowered)

			s.now += 3 * fsm.Time(long)
			if r := s.take(10, lowered); !r.Allowed {
				t.Fatalf("%s: denied three windows after the limit was lowered: %+v", b, r.Limits)
			}
			s.drain()
		}
	})
}

func TestReservationsSurviveAChangeOfAlgorithm(t *testing.T) {
	eachAlgorithm(t, leasable, func(t *testing.T, a Algorithm) {
		for _, b := range leasable {
			s := newShard(t)
			before := limit(1, params(a, 10, long))
			after := limit(1, params(b, 10, long))
			s.take(1, before)
			s.reserve(7, 1000, 5, before)
			s.wantRemaining(after, 4)

			s.take(0, after)
			if s.reserve(7, 1000, 5, after); s.take(0, after).Limits[0].Remaining != 4 {
				t.Fatalf("%s: a repeated reservation took tokens again", b)
			}

			s.settle(SettleRequest{ID: 7, Mode: Charge, Actual: 8, Keys: []Key{after.Key}})
			s.wantRemaining(after, 1)
			s.check()
			s.drain()
		}
	})
}

// Inherited rows may have no burst, and their window may be too long for the new burst.
func TestRulesOfARowWithoutBurstCanChangeFreely(t *testing.T) {
	for _, a := range []Algorithm{TokenBucket, LeakyBucket} {
		s := newShard(t)
		l := limit(1, params(a, 100, MaxWindow))
		s.take(1, l)

		key := "\x01" + string(l.Key[:])
		stored, err := decodeRow(s.kept.Keys[key])
		if err != nil {
			t.Fatal(err)
		}

		*stored.(*row).st.(bucketState).capacity() = size{}
		s.kept.Keys[key], s.stored.Keys[key] = stored.Append(nil), stored.Append(nil)
		s.machine = s.open(s.kept)
		if r := s.take(1, limit(1, params(a, MaxRate, 1000))); !r.Allowed {
			t.Errorf("%s: denied: %+v", a, r.Limits)
		}
	}
}
