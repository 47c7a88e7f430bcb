package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// For each algorithm, the cases cover both sides of the boundary: the maximum allowed usage and the smallest violation.
func TestAdmissionsCheckDetectsOverAdmission(t *testing.T) {
	bucket := limits.Params{Algorithm: limits.TokenBucket, Rate: 2, Window: 1000, Burst: 3}
	leaky := bucket
	leaky.Algorithm = limits.LeakyBucket
	sliding := limits.Params{Algorithm: limits.SlidingWindow, Rate: 3, Window: 1000}
	log := limits.Params{Algorithm: limits.SlidingLog, Rate: 3, Window: 1000}
	fixed := limits.Params{Algorithm: limits.FixedWindow, Rate: 3, Window: 1000}

	slots := limits.Params{Algorithm: limits.Concurrency, Rate: 2, Window: 1000}
	point := func(at fsm.Time, n int64) admission { return admission{at, at, n} }
	for _, test := range []struct {
		name          string
		rules         limits.Params
		all           []admission
		wantViolation bool
	}{
		{"a burst", bucket, []admission{point(5, 3)}, false},
		{"more than a burst", bucket, []admission{point(5, 4)}, true},
		{"more than a burst in one moment", bucket, []admission{point(5, 2), point(5, 2)}, true},
		{"refilled tokens", bucket, []admission{point(5, 3), point(1005, 2)}, false},
		{"refilled tokens, a millisecond early", bucket, []admission{point(5, 3), point(1004, 2)}, true},
		{"too much in an interval in the middle", bucket, []admission{point(0, 1), point(90_000, 3), point(90_499, 1), point(200_000, 1)}, true},
		{"the same a millisecond later", bucket, []admission{point(0, 1), point(90_000, 3), point(90_500, 1), point(200_000, 1)}, false},
		{"a loan that ends before", leaky, []admission{{0, 400, 2}, point(1400, 3)}, false},
		{"a loan that may be used late", leaky, []admission{{0, 1400, 2}, point(1400, 3)}, true},
		{"a loan that came too early", leaky, []admission{point(0, 3), {400, 9000, 1}}, true},
		{"two loans at the same time", leaky, []admission{{0, 5000, 2}, {4000, 9000, 2}}, true},
		{"a loan that ended long before", leaky, []admission{{0, 1000, 2}, {1500, 9000, 2}}, false},
		{"used at an unknown moment", bucket, []admission{{1005, 5, 3}, point(1005, 2)}, false},
		{"used at an unknown moment, surely too much", bucket, []admission{{1005, 5, 3}, point(1005, 3)}, true},
		{"used at an unknown moment, later", bucket, []admission{point(5, 3), {1405, 905, 2}}, false},
		{"used at an unknown moment, surely too early", bucket, []admission{point(5, 3), {1005, 505, 3}}, true},
		{"sliding window", sliding, []admission{point(999, 3), point(1999, 3)}, false},
		{"sliding window, too much", sliding, []admission{point(999, 3), point(1665, 3)}, true},
		{"log", log, []admission{point(10, 3), point(1010, 3)}, false},
		{"log, a millisecond early", log, []admission{point(10, 1), point(500, 2), point(1009, 1)}, true},
		{"log, a loan at its end", log, []admission{{10, 500, 1}, point(1499, 3)}, true},
		{"window by window", fixed, []admission{point(999, 3), point(1000, 3)}, false},
		{"too much in a window", fixed, []admission{point(1000, 3), point(1999, 1)}, true},
		{"a loan beyond its window", fixed, []admission{{900, 1000, 1}}, true},
		{"a full window, and a token of this window or the one before", fixed, []admission{{1400, 900, 1}, point(1500, 3)}, false},
		{"a full window, and a token at an unknown moment of it", fixed, []admission{{1800, 1300, 1}, point(1500, 3)}, true},
		{"slots", slots, []admission{{0, 9, 2}, {10, 20, 2}}, false},
		{"slots that overlap", slots, []admission{{0, 10, 2}, {10, 20, 1}}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			a := newAdmissions(test.rules)
			a.all = test.all
			if err := a.check(); (err != nil) != test.wantViolation {
				t.Errorf("got violation %v, want %v: %v", err != nil, test.wantViolation, err)
			}
		})
	}
}

// Tokens that a reservation or lease returns unused may be admitted again, but the total must still respect the burst.
func TestReturnedTokensCanBeUsedAgain(t *testing.T) {
	a := newAdmissions(limits.Params{Algorithm: limits.TokenBucket, Rate: 1, Window: 1000, Burst: 3})
	a.reserve(1, 3, 0)
	a.reserve(2, 3, 0)
	a.settle(2, 2, 100)
	a.add(3, 3, 0, 50_000)

	a.returnUnused(3, 2, 10)
	if err := a.check(); err != nil {
		t.Errorf("3 tokens of 3 are in use, got %v", err)
	}

	a.settle(1, 1, 200)
	if err := a.check(); err == nil {
		t.Error("4 tokens of 3 are in use, got no error")
	}
}
