package limits

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestTakeFromAllLimitsOrNone(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		wide := limit(1, params(a, 5, 3600_000))
		narrow := limit(2, params(a, 2, 3600_000))
		if r := s.take(2, wide, narrow); !r.Allowed || r.Limits[0].Remaining != 3 || r.Limits[1].Remaining != 0 {
			t.Fatalf("take(2) = %+v, want allowed with 3 and 0 remaining", r)
		}

		r := s.take(1, wide, narrow)
		if r.Allowed || r.Limits[0].Denied || !r.Limits[1].Denied {
			t.Fatalf("take(1) = %+v, want denied only by the narrow limit", r)
		}
		if r.Limits[0].RetryIn != 0 || r.Limits[1].RetryIn <= 0 {
			t.Fatalf("only the limit that denies may set RetryIn: %+v", r.Limits)
		}
		if got := s.peek(0, wide).Limits[0]; got.Remaining != 3 || got.Used != 2 {
			t.Fatalf("a denied request took tokens: %+v", got)
		}
		if r.Limits[0].Policy != 1 || r.Limits[1].Policy != 2 {
			t.Fatalf("wrong policy numbers: %+v", r.Limits)
		}
	})
}

func TestDeniedRequestOnNewCountersStoresNothing(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		if s.take(3, limit(1, params(a, 5, 1000)), limit(2, params(a, 2, 1000))).Allowed {
			t.Fatal("take(3) with a limit of 2 was allowed")
		}
		if s.rows() != 0 {
			t.Fatalf("rows were stored: %x", s.liveStore.Keys)
		}
	})
}

func TestShadowLimitCountsButNeverDenies(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		shadow := limit(1, params(a, 2, 3600_000))
		enforced := limit(2, params(a, 5, 3600_000))
		shadow.Shadow = true
		s.take(2, shadow, enforced)

		r := s.take(2, shadow, enforced)
		if !r.Allowed || !r.Limits[0].Denied || !r.Limits[0].Shadow || r.Limits[1].Denied {
			t.Fatalf("take(2) = %+v, want allowed with only the shadow limit reporting a denial", r)
		}
		if r.Limits[0].Used != 2 || r.Limits[1].Used != 4 {
			t.Fatalf("a shadow limit must count only what it would have allowed: %+v", r.Limits)
		}
		if r := s.take(2, shadow, enforced); r.Allowed {
			t.Fatalf("allowed beyond the other limit: %+v", r)
		}

		s.check()
		s.drain()
	})
}

func TestRequestsOfAnyWeight(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 4, 3600_000))

		r := s.take(0, l)
		if !r.Allowed || r.Hold != 0 || r.Limits[0].Remaining != 4 || r.Limits[0].Used != 0 || r.Limits[0].ResetIn != 0 {
			t.Fatalf("take(0) = %+v, want allowed with nothing used", r)
		}

		if r := s.take(5, l); r.Allowed || r.Limits[0].RetryIn != -1 {
			t.Fatalf("take(5) with a limit of 4 = %+v, want denied with RetryIn -1", r)
		}
		if r := s.take(4, l); !r.Allowed || r.Limits[0].Remaining != 0 {
			t.Fatalf("take(4) = %+v, want allowed with 0 remaining", r)
		}
		if r := s.take(0, l); !r.Allowed {
			t.Fatalf("take(0) with no free tokens = %+v, want allowed", r)
		}
		if r := s.take(1<<32-1, l); r.Allowed || r.Limits[0].RetryIn != -1 {
			t.Fatalf("take(MaxUint32) = %+v, want denied with RetryIn -1", r)
		}
	})
}

func TestPeekTakesNothing(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 4, 3600_000))
		for range 3 {
			if r := s.peek(4, l); !r.Allowed || r.Limits[0].Remaining != 4 {
				t.Fatalf("peek(4) on an unused counter = %+v, want allowed with 4 remaining", r)
			}
		}

		s.take(3, l)
		for range 3 {
			if r := s.peek(2, l); r.Allowed || r.Limits[0].Remaining != 1 || r.Limits[0].RetryIn <= 0 {
				t.Fatalf("peek(2) after take(3) = %+v, want denied with 1 remaining", r)
			}
		}
	})
}

// Shard time never goes back, even if the leader's clock does.
func TestClockGoingBackFreesNothing(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 2, 1000))
		s.take(2, l)

		s.now -= 500_000
		if s.take(1, l).Allowed {
			t.Fatal("take(1) on an exhausted limit was allowed after the clock went back")
		}
	})
}

func TestUsageSurvivesRuleChange(t *testing.T) {
	hour := fsm.Millis(3600_000)
	tests := map[string]struct {
		before, after   Params
		taken           uint32
		remaining, used uint32
	}{
		"higher rate":             {params(FixedWindow, 10, hour), params(FixedWindow, 15, hour), 8, 7, 8},
		"lower rate":              {params(FixedWindow, 10, hour), params(FixedWindow, 5, hour), 8, 0, 8},
		"lower rate of a log":     {params(SlidingLog, 10, hour), params(SlidingLog, 5, hour), 8, 0, 8},
		"longer log":              {params(SlidingLog, 10, hour), params(SlidingLog, 10, 2*hour), 8, 2, 8},
		"other sliding window":    {params(SlidingWindow, 10, hour), params(SlidingWindow, 10, hour/7), 8, 2, 8},
		"fewer slots":             {params(Concurrency, 10, hour), params(Concurrency, 5, hour), 8, 0, 8},
		"smaller bucket":          {bucket(10, 10, hour), bucket(10, 5, hour), 3, 2, 3},
		"smaller bucket, spent":   {bucket(10, 10, hour), bucket(10, 5, hour), 8, 0, 5},
		"larger bucket":           {bucket(10, 10, hour), bucket(10, 20, hour), 8, 12, 8},
		"much larger bucket":      {bucket(10, 10, hour), bucket(1000, 1000, hour), 10, 990, 10},
		"larger, other window":    {bucket(10, 10, hour), bucket(10, 20, hour/60), 8, 12, 8},
		"higher log":              {params(SlidingLog, 10, hour), params(SlidingLog, 1000, hour), 10, 990, 10},
		"higher sliding window":   {params(SlidingWindow, 10, hour), params(SlidingWindow, 1000, hour), 10, 990, 10},
		"lower sliding window":    {params(SlidingWindow, 10, hour), params(SlidingWindow, 5, hour), 8, 0, 8},
		"more slots":              {params(Concurrency, 10, hour), params(Concurrency, 1000, hour), 10, 990, 10},
		"bucket, other window":    {bucket(10, 10, hour), bucket(10, 10, hour/3), 7, 3, 7},
		"leaky, other window":     {params(LeakyBucket, 10, hour), params(LeakyBucket, 10, 3*hour), 7, 3, 7},
		"leaky, smaller burst":    {params(LeakyBucket, 10, hour), Params{Algorithm: LeakyBucket, Rate: 10, Window: hour, Burst: 5, Calendar: None}, 7, 0, 5},
		"leaky, larger burst":     {params(LeakyBucket, 10, hour), params(LeakyBucket, 1000, hour), 10, 990, 10},
		"window to log":           {params(FixedWindow, 10, hour), params(SlidingLog, 10, hour), 8, 2, 8},
		"log to bucket":           {params(SlidingLog, 10, hour), bucket(10, 10, hour), 8, 2, 8},
		"bucket to window":        {bucket(10, 10, hour), params(SlidingWindow, 20, hour), 8, 12, 8},
		"bucket to small leaky":   {bucket(10, 10, hour), params(LeakyBucket, 3, hour), 8, 0, 3},
		"leaky to calendar":       {params(LeakyBucket, 10, hour), Params{Algorithm: FixedWindow, Rate: 10, Window: 1, Burst: 0, Calendar: Month}, 8, 2, 8},
		"tokens to slots":         {bucket(10, 10, hour), params(Concurrency, 10, hour), 8, 10, 0},
		"fixed window of the day": {params(FixedWindow, 10, hour), Params{Algorithm: FixedWindow, Rate: 10, Window: 1, Burst: 0, Calendar: Day}, 8, 2, 8},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			before := limit(1, test.before)
			after := limit(1, test.after)
			s.take(test.taken, before)

			got := s.take(0, after).Limits[0]
			if got.Remaining != test.remaining || got.Used != test.used {
				t.Fatalf("%d remaining and %d used, want %d and %d", got.Remaining, got.Used, test.remaining, test.used)
			}

			s.check()
			s.drain()
		})
	}
}

// The sweep deletes only rows that are equivalent to unused counters.
func TestSweepDeletesOnlyUnusedCounters(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		brief := limit(1, params(a, 2, 1000))
		long := limit(2, params(a, 2, 3600_000))
		s.take(2, brief)
		s.take(2, long)
		s.now += minSweepDelayMillis

		s.sweep()
		if _, ok := s.liveStore.Keys["\x01"+string(brief.Key[:])]; ok {
			t.Error("the sweep did not delete the unused counter")
		}
		if s.take(2, long).Allowed {
			t.Error("the sweep deleted a counter in use")
		}

		s.drain()
	})
}

// A busy counter with a short window must not be visited by every sweep.
func TestBusyCounterIsSweptRarely(t *testing.T) {
	const sweepIntervalMillis = 300_000
	s := newShard(t)
	l := limit(1, params(FixedWindow, 2, 10))
	s.take(1, l)

	first := s.machine.NextExpiry()
	if first != s.now+sweepIntervalMillis {
		t.Fatalf("first sweep after %d ms, want %d", first-s.now, sweepIntervalMillis)
	}

	s.now = first
	s.take(1, l)
	s.sweep()
	if next := s.machine.NextExpiry(); next != first+sweepIntervalMillis {
		t.Fatalf("next sweep after %d ms, want %d", next-first, sweepIntervalMillis)
	}
}

func TestResetClearsUsageAndReservations(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		s := newShard(t)
		l := limit(1, params(a, 3, 3600_000))
		hold := s.reserve(0, 60_000, 3, l).Hold
		if n := s.reset(l.Key, key(9)); n != 1 {
			t.Fatalf("%d counters were reset, want 1", n)
		}

		s.check()
		r := s.do(OpSettle, &SettleRequest{ID: hold, Mode: Charge, Keys: []Key{l.Key}})
		if r.Code != fsm.NotFound {
			t.Fatalf("the reservation survived the reset: %v", r.Code)
		}

		if r := s.take(3, l); !r.Allowed || r.Limits[0].Remaining != 0 {
			t.Fatalf("take(3) after the reset = %+v, want allowed with 0 remaining", r)
		}

		s.reset(l.Key)
		due := s.machine.NextExpiry() // a reset does not reschedule the row, which has only one expiry index entry
		s.now = due

		s.sweep()
		if s.rows() != 0 {
			t.Fatalf("a counter that was reset is not deleted at %d: %x", due, s.liveStore.Keys)
		}
	})
}

// For any sequence of commands and rules, a machine that stays open and one that is reopened for each entry must store the
// same rows and return the same results. shard.applyEntry makes the comparison.
func TestReopenedMachineMatchesLongRunningMachine(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := newShard(t)
		var holds, leases []uint64
		drawID := func(from []uint64) uint64 {
			return rapid.SampledFrom(append([]uint64{1, 2}, from...)).Draw(t, "id")
		}

		for range rapid.IntRange(1, 40).Draw(t, "steps") {
			var limits []Limit
			var keys []Key
			for n := range byte(3) {
				if rapid.IntRange(0, 3).Draw(t, "use") == 0 && n > 0 {
					continue
				}

				a := rapid.SampledFrom(everyAlgorithm).Draw(t, "algorithm")
				if rapid.IntRange(0, 3).Draw(t, "same") > 0 {
					a = everyAlgorithm[n+1]
				}

				l := limit(n, drawParams(t, a, true))
				l.Shadow = rapid.IntRange(0, 4).Draw(t, "shadow") == 0
				limits, keys = append(limits, l), append(keys, l.Key)
			}

			s.now += drawStep(t, limits[0].Params)
			weight := uint32(rapid.IntRange(0, 8).Draw(t, "weight"))
			ttl := rapid.Int64Range(1, MaxLeaseMillis).Draw(t, "ttl")

			switch rapid.IntRange(0, 10).Draw(t, "op") {
			case 0, 1, 2:
				if r := s.take(weight, limits...); r.Hold != 0 {
					holds = append(holds, r.Hold)
				}
			case 3:
				req := &ReserveRequest{TTL: ttl, TakeRequest: TakeRequest{weight, limits}}
				if rapid.Bool().Draw(t, "named") {
					req.ID = drawID(nil)
				}
				if r, err := DecodeTakeResult(s.do(OpReserve, req).Body); err == nil && r.Hold != 0 {
					holds = append(holds, r.Hold)
				}
			case 4, 5:
				mode := rapid.SampledFrom([]SettleMode{Confirm, Charge}).Draw(t, "mode")
				s.do(OpSettle, &SettleRequest{ID: drawID(holds), Mode: mode, Actual: 2 * weight, Keys: keys})
			case 6:
				returns := []LeaseReturn{{ID: drawID(leases), Unused: weight}}
				leases = append(leases, s.lease(weight, ttl, returns, limits...).ID)
			case 7:
				s.reset(keys...)
			case 8:
				s.sweep()
			case 9, 10: // often beyond the rate, which leaves a debt
				s.do(OpRecord, &RecordRequest{rapid.Int64Range(-10, 40).Draw(t, "tokens"), limits})
			}
			s.check()
		}

		s.drain()
	})
}
