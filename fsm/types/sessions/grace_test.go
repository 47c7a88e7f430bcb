package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Caches use a token until its reported expiry, so an exchanged token must be reported to expire with its grace period.
func TestExchangedTokenExpiresWithItsGracePeriod(t *testing.T) {
	old := Hash{1}
	next := Hash{2}

	r := &row{idleTimeout: 60_000, lastSeen: 5_000, until: 1_000_000, lines: 1, access: ring{current: []token{{Hash: old, line: 1}}}}
	if end := r.tokenExpiry(&old); end != 65_000 {
		t.Errorf("expiry before the exchange = %d, want 65000", end)
	}

	r.retireLine(1, 20_000, 20_000+fsm.Time(DefaultGrace))
	r.access.add(next, 1)
	r.lastSeen = 20_000
	if end := r.tokenExpiry(&old); end != 20_000+fsm.Time(DefaultGrace) {
		t.Errorf("expiry of the exchanged token = %d, want the end of its grace period", end)
	}

	if end := r.tokenExpiry(&next); end != 80_000 {
		t.Errorf("expiry of the new token = %d, want 80000", end)
	}

	r.until = 22_000
	if end := r.tokenExpiry(&old); end != 22_000 {
		t.Errorf("expiry of the exchanged token = %d, want the session's expiry 22000", end)
	}
}
