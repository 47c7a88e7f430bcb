package limits

import (
	"testing"
	"time"
)

// What holders may spend, and the smallest violations.
func TestSpendingMoreThanWasLentIsFound(t *testing.T) {
	const ms = time.Millisecond
	lent := func(from, to time.Duration, n int64) step { return step{from * ms, to * ms, -n} }
	spent := func(call, returned time.Duration, n int64) step { return step{returned * ms, call * ms, n} }
	for _, test := range []struct {
		name   string
		steps  []step
		broken bool
	}{
		{"nothing", nil, false},
		{"all of a loan", []step{lent(10, 100, 5), spent(20, 20, 3), spent(100, 100, 2)}, false},
		{"one token too many", []step{lent(10, 100, 5), spent(20, 20, 3), spent(50, 60, 3)}, true},
		{"before the lease", []step{lent(10, 100, 5), spent(9, 9, 1)}, true},
		{"requested before the lease, answered after its start", []step{lent(10, 100, 5), spent(2, 11, 1)}, false},
		{"after its end", []step{lent(10, 100, 5), spent(101, 102, 1)}, true},
		{"requested before its end", []step{lent(10, 100, 5), spent(99, 140, 5)}, false},
		{"tokens of two leases", []step{lent(10, 100, 5), lent(50, 150, 5), spent(60, 60, 10)}, false},
		{"tokens of the next lease", []step{lent(10, 100, 5), lent(150, 250, 5), spent(60, 60, 6)}, true},
		{"tokens of the first lease that were not spent in time", []step{lent(10, 100, 5), lent(150, 250, 5), spent(160, 160, 6)}, true},
		{"too many in the second of three leases", []step{lent(10, 100, 5), lent(150, 250, 5), lent(300, 400, 5), spent(20, 20, 1), spent(200, 201, 6), spent(350, 350, 1)}, true},
		{"without a lease", []step{spent(1, 2, 1)}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			if err := covered(test.steps); (err != nil) != test.broken {
				t.Errorf("broken is %v, want %v: %v", err != nil, test.broken, err)
			}
		})
	}
}
