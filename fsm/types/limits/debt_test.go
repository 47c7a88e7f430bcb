package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// tokenAlgorithms are the algorithms that count tokens, which is all except Concurrency.
var tokenAlgorithms = []Algorithm{TokenBucket, LeakyBucket, FixedWindow, SlidingWindow, SlidingLog}

// tenPerSecond returns a limit of 10 tokens per second.
func tenPerSecond(a Algorithm) Limit {
	p := params(a, 10, 1000)
	if a.HasBurst() {
		p.Burst = 10
	}
	return limit(1, p)
}

// wantDeniedFor checks that l denies a request with a RetryIn between minWait and maxWait, and that it first allows a
// request exactly when RetryIn has passed.
func (s *shard) wantDeniedFor(l Limit, minWait, maxWait fsm.Millis) {
	s.t.Helper()
	r := s.peek(1, l)
	wait := r.Limits[0].RetryIn
	if r.Allowed || wait < minWait || wait > maxWait {
		s.t.Fatalf("%s: got %+v, want a denial for %d to %d ms", l.Algorithm, r, minWait, maxWait)
	}

	s.now += fsm.Time(wait / 2)
	s.take(0, l) // advancing the counter halfway must not change the outcome
	s.now += fsm.Time(wait - wait/2 - 1)

	s.sweep()
	if s.take(1, l).Allowed {
		s.t.Fatalf("%s: allowed before RetryIn had passed", l.Algorithm)
	}

	if s.now++; !s.take(1, l).Allowed {
		s.t.Fatalf("%s: still denied after RetryIn had passed", l.Algorithm)
	}
}

func TestDebtIsPaidOffAtLimitRate(t *testing.T) {
	for _, a := range tokenAlgorithms {
		for _, numRecords := range []int64{1, 100} {
			s := newShard(t)
			l := tenPerSecond(a)
			for range numRecords {
				s.do(OpRecord, &RecordRequest{10_000 / numRecords, []Limit{l}})
			}
			s.wantDeniedFor(l, 999_000, 1_001_000)
		}
	}
}

func TestExcessChargeCountsFromSettleTime(t *testing.T) {
	for _, a := range tokenAlgorithms {
		for _, delay := range []fsm.Time{2000, 600_000} { // before and after the reservation expires
			s := newShard(t)
			l := tenPerSecond(a)
			s.reserve(1, 60_000, 1, l)
			s.now += delay
			s.settle(SettleRequest{ID: 1, Mode: Charge, Actual: 50, Keys: []Key{l.Key}})
			s.wantDeniedFor(l, 3000, 6000)
		}
	}
}

func TestDebtCarriesOverToLaterMonths(t *testing.T) {
	s := newShard(t)
	l := limit(1, Params{Algorithm: FixedWindow, Rate: 10, Window: Month.Window(), Calendar: Month})
	s.do(OpRecord, &RecordRequest{45, []Limit{l}})

	_, march := Month.window(epoch+90*day, 0) // epoch is in November
	s.wantDeniedFor(l, fsm.Millis(march-epoch), fsm.Millis(march-epoch))
	if left := s.peek(0, l).Limits[0].Remaining; left != 4 {
		t.Errorf("Remaining = %d, want 4", left)
	}
}

func TestCountDeniedWithLoweredRateCreatesNoDebt(t *testing.T) {
	s := newShard(t)
	l := tenPerSecond(FixedWindow)
	l.CountDenied = true
	s.take(1000, l)
	l.Rate = 1

	s.take(0, l)
	if s.now += 1000; !s.take(1, l).Allowed {
		t.Error("take(1) in the next window was denied, want allowed")
	}
}

func TestSlidingWindowAllowsSteadyTrafficBelowRate(t *testing.T) {
	for rate, pace := range map[uint32]fsm.Time{1: 1050, 2: 501, 7: 143} {
		s := newShard(t)
		l := limit(1, params(SlidingWindow, rate, 1000))
		for i := range 50 {
			if s.now += pace; !s.take(1, l).Allowed {
				t.Fatalf("rate %d/s: request %d was denied at a pace of one per %d ms", rate, i, pace)
			}
		}
	}
}

func TestLoweringRateDoesNotRevivePaidDebt(t *testing.T) {
	for _, a := range tokenAlgorithms {
		s := newShard(t)
		l := tenPerSecond(a)
		s.do(OpRecord, &RecordRequest{100, []Limit{l}})
		s.now += 20_000
		if l.Rate = 1; !s.peek(1, l).Allowed || !s.take(1, l).Allowed {
			t.Errorf("%s: denied after the debt was paid", a)
		}
	}
}

func TestAlgorithmChangeDoesNotRevivePaidDebt(t *testing.T) {
	for _, before := range tokenAlgorithms {
		for _, after := range everyAlgorithm {
			s := newShard(t)
			l := tenPerSecond(after)
			s.do(OpRecord, &RecordRequest{100, []Limit{tenPerSecond(before)}})
			s.now += 20_000
			if !s.peek(1, l).Allowed || !s.take(1, l).Allowed {
				t.Errorf("%s, then %s: denied after the debt was paid", before, after)
			}
		}
	}
}

func TestRejectedReserveLeavesCachedRowUnchanged(t *testing.T) {
	s := newShard(t)
	paid := tenPerSecond(SlidingWindow)
	full := limit(2, params(FixedWindow, MaxRate, 1000))
	s.do(OpRecord, &RecordRequest{100, []Limit{paid}})
	s.reserve(1, 60_000, 1, full)

	calls := make([]fsm.Call, 100)
	for i := range calls {
		calls[i] = call(OpReserve, &ReserveRequest{TTL: 60_000, TakeRequest: TakeRequest{1, []Limit{full}}})
	}

	for range MaxListLength / len(calls) {
		s.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: calls}}})
	}

	s.now += 20_000
	if r := s.do(OpReserve, &ReserveRequest{TTL: 1, TakeRequest: TakeRequest{1, []Limit{paid, full}}}); r.Code != fsm.Exhausted {
		t.Fatalf("reserve on a counter with too many holds = %v, want Exhausted", r.Code)
	}

	// The settle stores both counters. s.do fails if the cached rows then differ from those of a reopened machine.
	if r := s.do(OpSettle, &SettleRequest{ID: 1, Mode: Confirm, Keys: []Key{paid.Key, full.Key}}); r.Code != fsm.OK {
		t.Fatalf("settle = %v %s, want OK", r.Code, r.Body)
	}
}

func TestDebtSurvivesAlgorithmChange(t *testing.T) {
	for _, before := range tokenAlgorithms {
		for _, after := range tokenAlgorithms {
			s := newShard(t)
			s.record(10_000, tenPerSecond(before))
			s.now += 400_000

			s.take(1, tenPerSecond(after))
			s.wantDeniedFor(tenPerSecond(after), 598_000, 602_000)
			s.check()
			s.drain()
		}
	}
}

func TestDebtSurvivesShorterFixedWindow(t *testing.T) {
	s := newShard(t)
	s.record(1000, limit(1, Params{Algorithm: FixedWindow, Rate: 10, Window: Month.Window(), Calendar: Month}))

	s.take(1, tenPerSecond(FixedWindow))
	s.wantDeniedFor(tenPerSecond(FixedWindow), 99_000, 100_000)
}

func TestDebtCountsAsUsageUnderHigherLimit(t *testing.T) {
	for _, before := range tokenAlgorithms {
		for _, after := range tokenAlgorithms {
			s := newShard(t)
			s.record(300, limit(1, params(before, 10, longWindow)))
			s.wantRemaining(limit(1, params(after, 1000, longWindow)), 700)
		}
	}
}

func TestDebtIsKeptIfItsCommandChangesTheWindow(t *testing.T) {
	s := newShard(t)
	s.reserve(1, 60_000, 1, limit(1, params(FixedWindow, 10, longWindow)))
	s.record(100, tenPerSecond(FixedWindow))
	s.wantDeniedFor(tenPerSecond(FixedWindow), 9000, 10_000)
}
