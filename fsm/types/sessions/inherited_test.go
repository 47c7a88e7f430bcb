package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// inherit creates a session and stores it without lines.
func (s *shard) inherit() *login {
	s.t.Helper()
	l := s.create("ada", remembered)
	s.sync()

	key := string(append([]byte{TypeID}, l.under(prefixSession)...))
	stored, err := decodeRow(s.kept.Keys[key])
	if err != nil {
		s.t.Fatalf("decode: %v", err)
	}

	stored.(*row).lines = 0
	s.kept.Keys[key], s.stored.Keys[key] = stored.Append(nil), stored.Append(nil)
	s.machine = s.open(s.reg, s.kept)
	return l
}

func TestASessionWithoutLinesStaysValid(t *testing.T) {
	for name, use := range map[string]func(*shard, *login){
		"refresh": func(s *shard, l *login) { s.refresh(l, l.refresh) },
		"touch":   func(s *shard, l *login) { s.touch(s.now, l) },
	} {
		s := newShard(t)
		l := s.inherit()
		s.verdict(l, l.access, Valid)
		s.now++
		use(s, l)

		s.now += fsm.Time(Grace)
		if got := s.refresh(l, l.refresh).Verdict; got != Valid {
			t.Errorf("after a %s: got verdict %d, want %d", name, got, Valid)
		}

		s.verdict(l, l.access, Valid)
		s.check()
	}
}
