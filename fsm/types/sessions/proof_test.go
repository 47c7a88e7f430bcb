package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// refreshWithRoot is refresh as a node of ProofLevel proposes it.
func (s *shard) refreshWithRoot(l *client, root Hash) Verdict {
	s.t.Helper()
	req := &RefreshRequest{Session: l.Key, Family: l.family, Token: l.refresh, Access: s.secret(), NextRefresh: s.secret(), Root: root}

	verdict := must[RefreshResult](s, s.do(OpRefresh, req)).Verdict
	if verdict == Valid {
		l.access = req.Access
		l.refresh = req.NextRefresh
	}
	return verdict
}

// rotateWithRoot rotates both tokens of l as a node of ProofLevel proposes it, and stores the new ones in l.
func (s *shard) rotateWithRoot(l *client, root Hash) {
	s.t.Helper()
	req := &RotateRequest{
		Session: l.Key, Token: l.access, Access: s.secret(), Family: s.secret(), Refresh: s.secret(),
		Root: root, OldFamily: l.family, OldRefresh: l.refresh,
	}
	if r := must[RefreshResult](s, s.do(OpRotate, req)); r.Verdict != Valid {
		s.t.Fatalf("rotate = %+v, want Valid", r)
	}

	l.access = req.Access
	l.family = req.Family
	l.refresh = req.Refresh
}

func TestRotationsDoNotGrowSession(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	root := s.secret()

	sizeAfter := func(rotations int) int {
		for range rotations {
			s.now += fsm.Time(DefaultGrace)
			s.rotateWithRoot(l, root)
		}
		return len(s.row(l))
	}

	if before, after := sizeAfter(10), sizeAfter(50); after != before {
		t.Errorf("the session grew from %d to %d bytes", before, after)
	}
}

// Tokens from before an upgrade share no root with the session's newer tokens.
func TestTokensFromBeforeProofsStayRecognized(t *testing.T) {
	attacks := map[Reason]func(s *shard, old *client){
		LoggedOut: func(s *shard, old *client) {
			s.do(OpLogout, &LogoutRequest{Session: old.Key, Token: old.access, Root: s.secret()})
		},
		Reused: func(s *shard, old *client) { s.refreshWithRoot(old, s.secret()) },
	}

	for reason, attack := range attacks {
		for _, legacyFormat := range []bool{false, true} {
			s := newShard(t)
			l := s.create("ada", withRefreshTokens)
			if legacyFormat {
				l = s.createLegacy()
			}

			old := *l
			if !legacyFormat {
				s.refresh(l, l.refresh)
			}

			root := s.secret()
			for range 2 * maxHashPrefixes {
				s.rotateWithRoot(l, root)
			}

			s.now += fsm.Time(DefaultGrace)
			attack(s, &old)
			s.wantEnded(l, reason)
			s.check()
		}
	}
}

func TestReuseIsDetectedWhileThiefKeepsRingFull(t *testing.T) {
	s := newShard(t)
	thief := s.create("ada", withRefreshTokens)
	owner := *thief
	root := s.secret()
	s.refreshWithRoot(thief, root)

	s.now += fsm.Time(DefaultGrace)
	for range maxExchanged {
		s.refreshWithRoot(thief, root)
	}

	if got := s.refreshWithRoot(&owner, root); got != ReusedToken {
		t.Errorf("got verdict %d, want ReusedToken", got)
	}
}

// A refresh that raced with a rotation is rejected without revoking the session, and so is its retry, even in the same millisecond.
func TestRotationRejectsEarlierRefreshTokensDuringGracePeriod(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	old := *l
	root := s.secret()
	retry := &RefreshRequest{
		Session: l.Key, Family: l.family, Token: l.refresh, Access: s.secret(), NextRefresh: s.secret(), FirstAttemptAt: s.now, Root: root,
	}
	s.refreshWithRoot(l, root)
	s.rotateWithRoot(l, root)

	s.now += fsm.Time(DefaultGrace) - 1
	if got := s.refreshWithRoot(&old, root); got != Superseded {
		t.Errorf("got verdict %d, want Superseded", got)
	}

	s.now++
	s.wantCode(s.do(OpRefresh, retry), fsm.Conflict)
	s.wantVerdict(l, l.access, Valid)
}
