package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestReissuedAndLostTokensAreBothValid(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	lost := *l

	l.access, l.refresh = s.secret(), s.secret()
	for range 2 * maxLegacyTokens { // repeating the request issues no further tokens
		if r := must[FoundResult](s, s.reissue(l, s.now, l.access, l.refresh)); !r.Found {
			t.Fatal("reissue: Found = false, want true")
		}
	}

	s.wantVerdict(l, lost.access, Valid)
	s.wantVerdict(l, l.access, Valid)
	if r := s.refresh(l, l.refresh); r.Verdict != Valid {
		t.Errorf("refresh with the reissued token = %+v, want Valid", r)
	}

	if r := s.refresh(&lost, lost.refresh); r.Verdict != Valid {
		t.Errorf("refresh with the lost token = %+v, want Valid", r)
	}

	s.check()
}

// Once a session's tokens have been exchanged, a retry of an earlier command must not get new tokens, because the exchange may have
// been made to invalidate stolen ones.
func TestReissueIsRejectedAfterExchange(t *testing.T) {
	tests := map[string]func(s *shard, l *client){
		"refresh":         func(s *shard, l *client) { s.refresh(l, l.refresh) },
		"rotate":          func(s *shard, l *client) { s.rotate(l, l.access, false) },
		"rotate, proved":  func(s *shard, l *client) { s.rotate(l, l.access, true) },
		"refresh, rotate": func(s *shard, l *client) { s.refresh(l, l.refresh); s.rotate(l, l.access, false) },
	}

	for name, exchange := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", withRefreshTokens)
			created, access := s.now, s.secret()
			s.now += 5
			must[FoundResult](s, s.reissue(l, created, access, Hash{}))
			exchange(s, l)
			exchanged := s.now
			s.now++
			s.wantCode(s.reissue(l, created, s.secret(), s.secret()), fsm.Conflict)
			s.wantCode(s.reissue(l, exchanged-1, s.secret(), Hash{}), fsm.Conflict)
			s.wantCode(s.reissue(l, created, access, Hash{}), fsm.Conflict) // not even for a token that was issued before
			s.wantCode(s.reissue(l, created, l.access, Hash{}), fsm.Conflict)

			again := *l
			again.access, again.refresh = s.secret(), s.secret()
			must[FoundResult](s, s.reissue(l, exchanged, again.access, again.refresh)) // the exchange itself can be reissued
			s.wantVerdict(l, again.access, Valid)
			if r := s.refresh(&again, again.refresh); r.Verdict != Valid {
				t.Errorf("refresh with the token reissued for the exchange = %+v, want Valid", r)
			}
			s.check()
		})
	}
}

// Two refreshes that use the same token at the same time can both be reissued: the second does not count as a later exchange.
func TestReissueWorksAfterConcurrentRefreshes(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	token := l.refresh
	s.refresh(l, token)

	first := s.now
	s.now += 5
	s.refresh(l, token)

	for _, at := range []fsm.Time{first, s.now} {
		access := s.secret()
		must[FoundResult](s, s.reissue(l, at, access, Hash{}))
		s.wantVerdict(l, access, Valid)
	}
}

func TestNumberOfReissuesIsLimited(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	s.wantCode(s.reissue(l, s.now, s.secret(), s.secret()), fsm.Conflict)

	for range maxLines - 1 {
		if r := must[FoundResult](s, s.reissue(l, s.now, s.secret(), Hash{})); !r.Found {
			t.Fatal("reissue: Found = false, want true")
		}
	}

	s.wantCode(s.reissue(l, s.now, s.secret(), Hash{}), fsm.Exhausted)
	s.wantVerdict(l, l.access, Valid)
	s.revoke(LoggedOut, l)
	if r := must[FoundResult](s, s.reissue(l, s.now, l.access, Hash{})); r.Found {
		t.Error("reissue found a session that has ended")
	}

	s.wantVerdict(l, s.secret(), UnknownToken)
}

func TestRetriedRefreshesKeepTheFirstTokensValid(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	req := &RefreshRequest{Session: l.Key, Family: l.family, Token: l.refresh, FirstAttemptAt: s.now}
	s.refresh(l, l.refresh)

	for range maxLines - 1 {
		req.Access, req.NextRefresh = s.secret(), s.secret()
		must[RefreshResult](s, s.do(OpRefresh, req))
	}

	req.Access, req.NextRefresh = s.secret(), s.secret()
	s.wantCode(s.do(OpRefresh, req), fsm.Exhausted)

	s.now += fsm.Time(DefaultGrace) + 1
	s.wantVerdict(l, l.access, Valid)
}

func TestRotateReplacesAllAccessTokens(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	again := s.secret()
	s.reissue(l, s.now, again, Hash{})

	old := *l
	s.now += 5
	if v := s.rotate(l, s.secret(), false); v != UnknownToken {
		t.Errorf("rotate with a forged token = %d, want UnknownToken", v)
	}

	if v := s.rotate(l, l.access, false); v != Valid {
		t.Fatalf("got verdict %d, want Valid", v)
	}

	s.wantEvents(Event{Kind: EventChanged, Session: l.Key})
	s.wantVerdict(l, old.access, Superseded)
	s.wantVerdict(l, again, Superseded)

	s.wantVerdict(l, l.access, Valid)
	if i := s.get(l.Key); i.LastSeen != s.now || i.Until != old.until {
		t.Errorf("get after the rotation = %+v, want a new last use and an unchanged expiry", i)
	}

	if v := s.rotate(l, old.access, false); v != Superseded {
		t.Errorf("rotate with the old token = %d, want Superseded", v)
	}
	if r := s.refresh(l, l.refresh); r.Verdict != Valid {
		t.Errorf("refresh after the rotation = %+v, want Valid", r)
	}

	s.now += fsm.Time(hour)
	if v := s.rotate(l, l.access, false); v != LifetimeExpired {
		t.Errorf("rotate with an expired access token = %d, want expired", v)
	}

	s.revoke(LoggedOut, l)
	if v := s.rotate(l, l.access, false); v != UnknownToken {
		t.Errorf("rotate after the session ended = %d, want UnknownToken", v)
	}
}

// During its grace period a token can be used but not exchanged. Otherwise, rotate returns the same verdicts as
// validate.
func TestRotateRequiresCurrentToken(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { withRefreshTokens(req); req.IdleTimeout = minute })
	old := *l
	s.refresh(l, l.refresh)

	s.wantVerdict(l, old.access, Valid)
	if v := s.rotate(l, old.access, true); v != Superseded {
		t.Errorf("rotate in the grace period = %d, want Superseded", v)
	}

	s.wantEvents()
	s.wantVerdict(l, old.access, Valid)
	s.now += fsm.Time(DefaultGrace)
	if v := s.rotate(l, old.access, true); v != Superseded {
		t.Errorf("rotate after the grace period = %d, want Superseded", v)
	}

	s.now += fsm.Time(minute)
	if v := s.rotate(l, l.access, true); v != IdleExpired {
		t.Errorf("rotate after the idle timeout = %d, want idle", v)
	}

	s.now += fsm.Time(hour)
	if v := s.rotate(l, l.access, true); v != LifetimeExpired {
		t.Errorf("rotate with an expired access token = %d, want expired", v)
	}

	s.refresh(l, l.refresh)
	s.now += 5
	if v := s.rotate(l, l.access, false); v != Valid {
		t.Errorf("rotate after a refresh = %d, want Valid", v)
	}

	s.check()
}

func TestRefreshableSessionExpiresWithItsRefreshToken(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL, req.RefreshTTL = minute, hour, day })
	s.now = l.refreshUntil + 5
	if i := s.get(l.Key); i.Verdict != Ended || i.Reason != Expired || i.Until != l.refreshUntil {
		t.Errorf("got %+v, want expired at the end of the refresh token", i)
	}
}
