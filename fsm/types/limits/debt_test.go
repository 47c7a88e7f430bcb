package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

var counting = []Algorithm{TokenBucket, LeakyBucket, FixedWindow, SlidingWindow, SlidingLog}

// tenASecond returns a limit of 10 tokens a second.
func tenASecond(a Algorithm) Limit {
	p := params(a, 10, 1000)
	if a.Bursts() {
		p.Burst = 10
	}
	return limit(1, p)
}

// wantDeniedFor checks that a limit denies for about a time, and that it says when it allows again.
func (s *shard) wantDeniedFor(l Limit, least, most fsm.Millis) {
	s.t.Helper()
	r := s.peek(1, l)
	wait := r.Limits[0].RetryIn
	if r.Allowed || wait < least || wait > most {
		s.t.Fatalf("%s: got %+v, want a denial for %d to %d ms", l.Algorithm, r, least, most)
	}

	s.now += fsm.Time(wait / 2)
	s.take(0, l) // the result must not depend on the steps
	s.now += fsm.Time(wait - wait/2 - 1)

	s.sweep()
	if s.take(1, l).Allowed {
		s.t.Fatalf("%s: allowed before the time that it gave", l.Algorithm)
	}

	if s.now++; !s.take(1, l).Allowed {
		s.t.Fatalf("%s: denied at the time that it gave", l.Algorithm)
	}
}

func TestEveryAlgorithmPaysOffADebtAtItsRate(t *testing.T) {
	for _, a := range counting {
		for _, parts := range []int64{1, 100} {
			s := newShard(t)
			l := tenASecond(a)
			for range parts {
				s.do(OpRecord, &RecordRequest{10_000 / parts, []Limit{l}})
			}
			s.wantDeniedFor(l, 999_000, 1_001_000)
		}
	}
}

func TestTheExcessOfLateWorkCountsFromNow(t *testing.T) {
	for _, a := range counting {
		for _, late := range []fsm.Time{2000, 600_000} { // within the reservation, and after it
			s := newShard(t)
			l := tenASecond(a)
			s.reserve(1, 60_000, 1, l)
			s.now += late
			s.settle(SettleRequest{ID: 1, Mode: Charge, Actual: 50, Keys: []Key{l.Key}})
			s.wantDeniedFor(l, 3000, 6000)
		}
	}
}

func TestADebtGoesIntoTheFollowingMonths(t *testing.T) {
	s := newShard(t)
	l := limit(1, Params{Algorithm: FixedWindow, Rate: 10, Window: Month.Window(), Calendar: Month})
	s.do(OpRecord, &RecordRequest{45, []Limit{l}})

	_, march := Month.window(epoch+90*day, 0) // epoch is in November
	s.wantDeniedFor(l, fsm.Millis(march-epoch), fsm.Millis(march-epoch))
	if left := s.peek(0, l).Limits[0].Remaining; left != 4 {
		t.Errorf("got %d tokens, want 4", left)
	}
}

func TestDeniedTokensAndALowerRateCreateNoDebt(t *testing.T) {
	s := newShard(t)
	l := tenASecond(FixedWindow)
	l.CountDenied = true
	s.take(1000, l)
	l.Rate = 1

	s.take(0, l)
	if s.now += 1000; !s.take(1, l).Allowed {
		t.Error("the next window denies")
	}
}

func TestSlidingWindowAllowsAnEvenPaceBelowTheRate(t *testing.T) {
	for rate, pace := range map[uint32]fsm.Time{1: 1050, 2: 501, 7: 143} {
		s := newShard(t)
		l := limit(1, params(SlidingWindow, rate, 1000))
		for i := range 50 {
			if s.now += pace; !s.take(1, l).Allowed {
				t.Fatalf("%d a second: request %d of one each %d ms is denied", rate, i, pace)
			}
		}
	}
}

func TestAPaidDebtDoesNotComeBackWithALowerRate(t *testing.T) {
	for _, a := range counting {
		s := newShard(t)
		l := tenASecond(a)
		s.do(OpRecord, &RecordRequest{100, []Limit{l}})
		s.now += 20_000
		if l.Rate = 1; !s.peek(1, l).Allowed || !s.take(1, l).Allowed {
			t.Errorf("%s: denied after the debt was paid", a)
		}
	}
}

func TestTheAlgorithmCanChangeAfterADebtWasPaid(t *testing.T) {
	for _, before := range counting {
		for _, after := range everyAlgorithm {
			s := newShard(t)
			l := tenASecond(after)
			s.do(OpRecord, &RecordRequest{100, []Limit{tenASecond(before)}})
			s.now += 20_000
			if !s.peek(1, l).Allowed || !s.take(1, l).Allowed {
				t.Errorf("%s, then %s: denied after the debt was paid", before, after)
			}
		}
	}
}

func TestARejectedReservationLeavesAPaidDebtAsItIsStored(t *testing.T) {
	s := newShard(t)
	paid := tenASecond(SlidingWindow)
	full := limit(2, params(FixedWindow, MaxRate, 1000))
	s.do(OpRecord, &RecordRequest{100, []Limit{paid}})
	s.reserve(1, 60_000, 1, full)

	calls := make([]fsm.Call, 100)
	for i := range calls {
		calls[i] = call(OpReserve, &ReserveRequest{TTL: 60_000, TakeRequest: TakeRequest{1, []Limit{full}}})
	}

	for range MaxListed / len(calls) {
		s.entry(fsm.Entry{Frames: []fsm.Frame{{Calls: calls}}})
	}

	s.now += 20_000
	if r := s.do(OpReserve, &ReserveRequest{TTL: 1, TakeRequest: TakeRequest{1, []Limit{paid, full}}}); r.Code != fsm.Exhausted {
		t.Fatalf("got %v, want a rejection", r.Code)
	}

	// This stores both counters, and the shard compares them with a machine that has just been opened.
	if r := s.do(OpSettle, &SettleRequest{ID: 1, Mode: Confirm, Keys: []Key{paid.Key, full.Key}}); r.Code != fsm.OK {
		t.Fatalf("got %v %s, want a settlement", r.Code, r.Body)
	}
}
