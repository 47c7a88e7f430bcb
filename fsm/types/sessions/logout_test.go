package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Any token that a session has issued can be used to log out, even one that is no longer valid for anything else. A second logout
// reports that the session has already ended.
func TestLogoutAcceptsAnyIssuedToken(t *testing.T) {
	tests := map[string]func(s *shard, l *client) Hash{
		"access":                        func(_ *shard, l *client) Hash { return l.access },
		"refresh":                       func(_ *shard, l *client) Hash { return l.family },
		"replaced by a refresh":         func(s *shard, l *client) Hash { old := l.access; s.refresh(l, l.refresh); return old },
		"replaced by a rotation":        func(s *shard, l *client) Hash { old := l.access; s.rotate(l, l.access, false); return old },
		"replaced by a refresh, unused": func(s *shard, l *client) Hash { h := l.access; s.refresh(l, l.refresh); s.touch(s.now, l); return h },
		"of another tab": func(s *shard, l *client) Hash {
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
			l := s.create("ada", withRefreshTokens)
			other := s.create("ada", withRefreshTokens)
			h := token(s, l)
			s.now += fsm.Time(DefaultGrace)

			for ended := range 2 {
				r := must[LogoutResult](s, s.do(OpLogout, &LogoutRequest{Session: l.Key, Token: h, Scope: ThisSession}))
				if r.Verdict == UnknownToken || r.Verdict == Superseded || int(r.Ended.N) != 1-ended {
					t.Errorf("logout %d = %+v, want the token accepted and only the first logout to end a session", ended+1, r)
				}
			}

			s.wantEnded(l, LoggedOut)
			s.wantVerdict(other, other.access, Valid)
			s.check()
		})
	}
}

func TestLogoutRejectsTokensOfOtherSessions(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	other := s.create("ada", withRefreshTokens)
	plain := s.create("ada", nil)

	for _, h := range []Hash{other.access, other.family, l.refresh, s.secret(), {}} {
		for _, one := range []*client{l, plain} {
			if r := must[LogoutResult](s, s.do(OpLogout, &LogoutRequest{Session: one.Key, Token: h, Scope: Everywhere})); r.Verdict != UnknownToken || r.Ended.N != 0 {
				t.Errorf("logout with token %x = %+v, want UnknownToken", h[:8], r)
			}
		}
	}

	s.wantVerdict(l, l.access, Valid)
	s.wantVerdict(plain, plain.access, Valid)
}
