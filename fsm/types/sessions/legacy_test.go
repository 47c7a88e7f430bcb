package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// createLegacy creates a session and rewrites its row in the legacy format.
func (s *shard) createLegacy() *client {
	s.t.Helper()
	l := s.create("ada", withRefreshTokens)
	s.sync()

	key := string(append([]byte{TypeID}, l.storageKey(prefixSession)...))
	stored, err := decodeRow(s.cachedStore.Keys[key])
	if err != nil {
		s.t.Fatalf("decode: %v", err)
	}

	stored.(*row).lines = 0
	s.cachedStore.Keys[key], s.uncachedStore.Keys[key] = stored.Append(nil), stored.Append(nil)
	s.machine = s.open(s.reg, s.cachedStore)
	return l
}

func TestLegacySessionStaysValidAfterUpgrade(t *testing.T) {
	for name, use := range map[string]func(*shard, *client){
		"refresh": func(s *shard, l *client) { s.refresh(l, l.refresh) },
		"touch":   func(s *shard, l *client) { s.touch(s.now, l) },
	} {
		s := newShard(t)
		l := s.createLegacy()
		s.wantVerdict(l, l.access, Valid)
		s.now++
		use(s, l)

		s.now += fsm.Time(DefaultGrace)
		if got := s.refresh(l, l.refresh).Verdict; got != Valid {
			t.Errorf("after a %s: got verdict %d, want %d", name, got, Valid)
		}

		s.wantVerdict(l, l.access, Valid)
		s.check()
	}
}
