package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Any token that a session has issued can end it, even one that is no longer valid for anything else. If the session
// has already ended, the caller learns that.
func TestAnyTokenOfASessionCanEndIt(t *testing.T) {
	tests := map[string]func(s *shard, l *login) Hash{
		"access":                        func(_ *shard, l *login) Hash { return l.access },
		"refresh":                       func(_ *shard, l *login) Hash { return l.family },
		"replaced by a refresh":         func(s *shard, l *login) Hash { old := l.access; s.refresh(l, l.refresh); return old },
		"replaced by a rotation":        func(s *shard, l *login) Hash { old := l.access; s.rotate(l, l.access, false); return old },
		"replaced by a refresh, unused": func(s *shard, l *login) Hash { old := l.access; s.refresh(l, l.refresh); s.touch(s.now, l); return old },
		"of another tab": func(s *shard, l *login) Hash {
			token := l.refresh
			tab := *l
			s.refresh(&tab, token)
			s.refresh(l, token)
			return tab.access
		},
	}

	for name, token := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", remembered)
			other := s.create("ada", remembered)
			h := token(s, l)
			s.now += fsm.Time(Grace)

			for ended := range 2 {
				r := into[LogoutResult](s, s.do(OpLogout, &LogoutRequest{l.Key, h, ThisSession}))
				if r.Verdict == UnknownToken || r.Verdict == RotatedAway || int(r.Ended.N) != 1-ended {
					t.Errorf("logout %d: %+v", ended+1, r)
				}
			}

			s.ended(l, LoggedOut)
			s.verdict(other, other.access, Valid)
			s.check()
		})
	}
}

func TestTokensOfOtherSessionsEndNothing(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)

	other := s.create("ada", remembered)
	plain := s.create("ada", nil)
	for _, h := range []Hash{other.access, other.family, l.refresh, s.secret(), {}} {
		for _, one := range []*login{l, plain} {
			if r := into[LogoutResult](s, s.do(OpLogout, &LogoutRequest{one.Key, h, Everywhere})); r.Verdict != UnknownToken || r.Ended.N != 0 {
				t.Errorf("%x: %+v", h[:8], r)
			}
		}
	}

	s.verdict(l, l.access, Valid)
	s.verdict(plain, plain.access, Valid)
}
