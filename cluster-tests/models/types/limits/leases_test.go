package limits

import (
	"testing"
	"time"
)

// The cases cover both sides of the boundary: the maximum that a lease holder may spend, and the smallest violations.
func TestCheckSpendingCoveredDetectsOverspending(t *testing.T) {
	const ms = time.Millisecond
	leased := func(from, to time.Duration, n int64) tokenDelta { return tokenDelta{from * ms, to * ms, -n} }
	spent := func(call, returned time.Duration, n int64) tokenDelta { return tokenDelta{returned * ms, call * ms, n} }
	for _, test := range []struct {
		name          string
		steps         []tokenDelta
		wantViolation bool
	}{
		{"nothing", nil, false},
		{"all of a loan", []tokenDelta{leased(10, 100, 5), spent(20, 20, 3), spent(100, 100, 2)}, false},
		{"one token too many", []tokenDelta{leased(10, 100, 5), spent(20, 20, 3), spent(50, 60, 3)}, true},
		{"before the lease", []tokenDelta{leased(10, 100, 5), spent(9, 9, 1)}, true},
		{"requested before the lease, granted after its start", []tokenDelta{leased(10, 100, 5), spent(2, 11, 1)}, false},
		{"after its end", []tokenDelta{leased(10, 100, 5), spent(101, 102, 1)}, true},
		{"requested before its end", []tokenDelta{leased(10, 100, 5), spent(99, 140, 5)}, false},
		{"tokens of two leases", []tokenDelta{leased(10, 100, 5), leased(50, 150, 5), spent(60, 60, 10)}, false},
		{"tokens of the next lease", []tokenDelta{leased(10, 100, 5), leased(150, 250, 5), spent(60, 60, 6)}, true},
		{"tokens of the first lease that were not spent in time", []tokenDelta{leased(10, 100, 5), leased(150, 250, 5), spent(160, 160, 6)}, true},
		{"too many in the second of three leases", []tokenDelta{leased(10, 100, 5), leased(150, 250, 5), leased(300, 400, 5), spent(20, 20, 1), spent(200, 201, 6), spent(350, 350, 1)}, true},
		{"without a lease", []tokenDelta{spent(1, 2, 1)}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			if err := checkSpendingCovered(test.steps); (err != nil) != test.wantViolation {
				t.Errorf("got violation %v, want %v: %v", err != nil, test.wantViolation, err)
			}
		})
	}
}
