package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestReissuedAndLostTokensAreBothValid(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	lost := *l

	l.access, l.refresh = s.secret(), s.secret()
	for range 2 * maxTokens { // repeating the request issues no further tokens
		if r := into[Done](s, s.reissue(l, s.now, l.access, l.refresh)); !r.Found {
			t.Fatal("not found")
		}
	}

	s.verdict(l, lost.access, Valid)
	s.verdict(l, l.access, Valid)
	if r := s.refresh(l, l.refresh); r.Verdict != Valid {
		t.Errorf("with the reissued token: %+v", r)
	}

	if r := s.refresh(&lost, lost.refresh); r.Verdict != Valid {
		t.Errorf("with the lost token, in its grace period: %+v", r)
	}

	s.check()
}

// A retry must not get tokens that replace those of a later exchange. The later exchange may have happened because the
// first tokens were stolen.
func TestReissueIsRejectedAfterAnExchange(t *testing.T) {
	tests := map[string]func(s *shard, l *login){
		"refresh":         func(s *shard, l *login) { s.refresh(l, l.refresh) },
		"rotate":          func(s *shard, l *login) { s.rotate(l, l.access, false) },
		"rotate, proved":  func(s *shard, l *login) { s.rotate(l, l.access, true) },
		"refresh, rotate": func(s *shard, l *login) { s.refresh(l, l.refresh); s.rotate(l, l.access, false) },
	}

	for name, exchange := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", remembered)
			made, access := s.now, s.secret()
			s.now += 5
			into[Done](s, s.reissue(l, made, access, Hash{}))
			exchange(s, l)
			exchanged := s.now
			s.now++
			s.rejected(s.reissue(l, made, s.secret(), s.secret()), fsm.Conflict)
			s.rejected(s.reissue(l, exchanged-1, s.secret(), Hash{}), fsm.Conflict)
			s.rejected(s.reissue(l, made, access, Hash{}), fsm.Conflict) // not even for a token that was issued before
			s.rejected(s.reissue(l, made, l.access, Hash{}), fsm.Conflict)

			again := *l
			again.access, again.refresh = s.secret(), s.secret()
			into[Done](s, s.reissue(l, exchanged, again.access, again.refresh)) // repeats the exchange itself
			s.verdict(l, again.access, Valid)
			if r := s.refresh(&again, again.refresh); r.Verdict != Valid {
				t.Errorf("with the reissued token of the exchange: %+v", r)
			}
			s.check()
		})
	}
}

// Two refreshes that use the same token at the same time get equal tokens. The second one is not a later exchange.
func TestReissueWorksAfterConcurrentRefreshes(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	token := l.refresh
	s.refresh(l, token)

	first := s.now
	s.now += 5
	s.refresh(l, token)

	for _, at := range []fsm.Time{first, s.now} {
		access := s.secret()
		into[Done](s, s.reissue(l, at, access, Hash{}))
		s.verdict(l, access, Valid)
	}
}

func TestNumberOfReissuesIsLimited(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	s.rejected(s.reissue(l, s.now, s.secret(), s.secret()), fsm.Conflict)

	for range maxLines - 1 {
		if r := into[Done](s, s.reissue(l, s.now, s.secret(), Hash{})); !r.Found {
			t.Fatal("not found")
		}
	}

	s.rejected(s.reissue(l, s.now, s.secret(), Hash{}), fsm.Exhausted)
	s.verdict(l, l.access, Valid)
	s.revoke(LoggedOut, l)
	if r := into[Done](s, s.reissue(l, s.now, l.access, Hash{})); r.Found {
		t.Error("reissue found a session that has ended")
	}

	s.verdict(l, s.secret(), UnknownToken)
}

func TestRotateReplacesAllAccessTokens(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	again := s.secret()
	s.reissue(l, s.now, again, Hash{})

	old := *l
	s.now += 5
	if v := s.rotate(l, s.secret(), false); v != UnknownToken {
		t.Errorf("with a forged token: verdict %d", v)
	}

	if v := s.rotate(l, l.access, false); v != Valid {
		t.Fatalf("got verdict %d, want Valid", v)
	}

	s.emitted(Event{Kind: EventChanged, Session: l.Key})
	s.verdict(l, old.access, RotatedAway)
	s.verdict(l, again, RotatedAway)

	s.verdict(l, l.access, Valid)
	if i := s.get(l.Key); i.Seen != s.now || i.Until != old.until {
		t.Errorf("after the rotation: %+v", i)
	}

	if v := s.rotate(l, old.access, false); v != RotatedAway {
		t.Errorf("with the old token: verdict %d", v)
	}
	if r := s.refresh(l, l.refresh); r.Verdict != Valid {
		t.Errorf("refresh after the rotation: %+v", r)
	}

	s.now += fsm.Time(hour)
	if v := s.rotate(l, l.access, false); v != TimeOver {
		t.Errorf("with an expired access token: verdict %d", v)
	}

	s.revoke(LoggedOut, l)
	if v := s.rotate(l, l.access, false); v != UnknownToken {
		t.Errorf("after the session ended: verdict %d", v)
	}
}

// During its grace period a token can be used but not exchanged. Otherwise, rotate returns the same verdicts as
// validate.
func TestRotateNeedsACurrentToken(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { remembered(q); q.Idle = minute })
	old := *l
	s.refresh(l, l.refresh)

	s.verdict(l, old.access, Valid)
	if v := s.rotate(l, old.access, true); v != RotatedAway {
		t.Errorf("in the grace period: verdict %d", v)
	}

	s.emitted()
	s.verdict(l, old.access, Valid)
	s.now += fsm.Time(Grace)
	if v := s.rotate(l, old.access, true); v != RotatedAway {
		t.Errorf("after the grace period: verdict %d", v)
	}

	s.now += fsm.Time(minute)
	if v := s.rotate(l, l.access, true); v != IdleTooLong {
		t.Errorf("after the idle timeout: verdict %d", v)
	}

	s.now += fsm.Time(hour)
	if v := s.rotate(l, l.access, true); v != TimeOver {
		t.Errorf("with an expired access token: verdict %d", v)
	}

	s.refresh(l, l.refresh)
	s.now += 5
	if v := s.rotate(l, l.access, false); v != Valid {
		t.Errorf("after a refresh: verdict %d", v)
	}

	s.check()
}

func TestRememberedSessionExpiresWithItsRefreshToken(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Idle, q.Life, q.RefreshLife = minute, hour, day })
	s.now = l.refreshUntil + 5
	if i := s.get(l.Key); i.Verdict != Ended || i.Reason != Expired || i.Until != l.refreshUntil {
		t.Errorf("got %+v, want expired at the end of the refresh token", i)
	}
}
