package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Caches use a token until its reported expiry, so an exchanged token must be reported to expire with its grace period.
func TestExchangedTokenExpiresWithItsGracePeriod(t *testing.T) {
	old := Hash{1}
	next := Hash{2}

	r := &row{idle: 60_000, seen: 5_000, until: 1_000_000, lines: 1, access: ring{current: []token{{Hash: old, line: 1}}}}
	if end := r.tokenEnd(&old); end != 65_000 {
		t.Errorf("before the exchange the token expires at %d", end)
	}

	r.endLine(1, 20_000, 20_000+fsm.Time(Grace))
	r.access.add(next, 1)
	r.seen = 20_000
	if end := r.tokenEnd(&old); end != 20_000+fsm.Time(Grace) {
		t.Errorf("after the exchange at 20 s the old token expires at %d", end)
	}

	if end := r.tokenEnd(&next); end != 80_000 {
		t.Errorf("the new token expires at %d", end)
	}

	r.until = 22_000
	if end := r.tokenEnd(&old); end != 22_000 {
		t.Errorf("the old token expires at %d, after its session", end)
	}
}
