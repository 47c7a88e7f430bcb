package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestValidateRejectsTokensOfOtherSessions(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.Attributes = []byte("some") })
	other := s.create("ada", nil)
	s.wantVerdict(l, l.access, Valid)
	s.wantVerdict(l, other.access, UnknownToken)
	s.wantVerdict(l, s.secret(), UnknownToken)
	s.wantVerdict(&client{Key: Key{l.User, l.Number + 1}}, l.access, UnknownToken)

	s.wantVerdict(&client{Key: Key{keyOf("bob"), l.Number}}, l.access, UnknownToken)
	if i := s.validate(l.Key, s.secret()); len(i.Profile) > 0 || i.Created != 0 {
		t.Errorf("a forged token reveals %+v", i)
	}

	with := must[Info](s, s.query(OpValidate, &ValidateRequest{Session: l.Key, Token: l.access, Attributes: true}))
	if with.Version != 1 || string(with.Attributes) != "some" || string(with.Profile) != "sealed ada" {
		t.Errorf("validate with Attributes = %+v, want the attributes and the profile", with)
	}

	if without := s.validate(l.Key, l.access); without.Version != 0 || len(without.Attributes) != 0 {
		t.Errorf("validate without Attributes = %+v, want no attributes", without)
	}
}

// A session is valid until exactly its expiry, whether it was swept or not.
func TestSessionsExpireOnTime(t *testing.T) {
	tests := map[string]struct {
		change func(*CreateRequest)
		life   fsm.Millis
		before Verdict // verdict before the sweep
		reason Reason  // reason after the sweep
	}{
		"idle":              {func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = minute, hour }, minute, IdleExpired, Idle},
		"absolute":          {func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = 0, hour }, hour, LifetimeExpired, Expired},
		"absolute and idle": {func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = hour, minute }, minute, LifetimeExpired, Expired},
		"both at once":      {func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = hour, hour }, hour, LifetimeExpired, Expired},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", test.change)
			s.now += fsm.Time(test.life) - 1
			s.sweep()
			s.wantVerdict(l, l.access, Valid)
			s.wantSessions("ada", l)
			s.now++
			s.wantVerdict(l, l.access, test.before)
			s.wantVerdict(l, s.secret(), UnknownToken)

			s.wantSessions("ada")
			if i := s.get(l.Key); i.Verdict != Ended || i.Reason != test.reason || i.Until != s.now {
				t.Errorf("get before the sweep = %+v, want ended at the current time", i)
			}

			s.sweep()
			s.wantEvents(Event{Kind: EventEnded, Session: l.Key, Reason: test.reason})
			s.wantEnded(l, test.reason)
			s.check()
		})
	}
}

func TestTouchResetsIdleTimeout(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = minute, hour })
	half := fsm.Time(minute / 2)

	s.now += half
	if n := s.touch(s.now, l, l); n != 1 {
		t.Errorf("two uses at the same time changed %d sessions, want 1", n)
	}

	s.wantEvents()
	if n := s.touch(s.now-1, l); n != 0 {
		t.Errorf("an older use changed %d sessions, want 0", n)
	}

	if n := s.touch(s.now+5000, l); n != 0 {
		t.Errorf("a use in the future changed %d sessions, want 0", n)
	}

	s.now += fsm.Time(minute) - 1
	s.wantVerdict(l, l.access, Valid)
	s.sweep() // the expiry index still has the expiry set at creation

	s.wantVerdict(l, l.access, Valid)
	if n := s.touch(s.now, l); n != 1 {
		t.Errorf("a use just before the timeout changed %d sessions, want 1", n)
	}

	s.now += fsm.Time(minute)
	s.wantVerdict(l, l.access, IdleExpired)
	if n := s.touch(s.now-1, l); n != 0 {
		t.Errorf("a use that was reported too late changed %d sessions, want 0", n)
	}

	s.wantVerdict(l, l.access, IdleExpired)
	s.sweep()
	s.wantEnded(l, Idle)
	if n := s.touch(s.now, l); n != 0 {
		t.Errorf("a use of an ended session changed %d sessions, want 0", n)
	}

	s.wantEnded(l, Idle)
	s.check()
}

func TestTouchDoesNotExtendLifetime(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = 40*minute, hour })
	for range 3 {
		s.now += fsm.Time(20*minute) - 1
		s.touch(s.now, l)
	}

	s.now = l.until
	s.wantVerdict(l, l.access, LifetimeExpired)
}

// After its idle timeout, a session with refresh tokens needs a refresh. A touch is not enough.
func TestTouchDoesNotReviveIdleAccessToken(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL, req.RefreshTTL = minute, hour, 30*day })
	s.now += fsm.Time(minute)
	if n := s.touch(s.now, l); n != 0 {
		t.Errorf("touch changed %d sessions, want 0", n)
	}

	s.wantVerdict(l, l.access, IdleExpired)
	s.wantSessions("ada", l)
	if r := s.refresh(l, l.refresh); r.Verdict != Valid || r.Until != s.now+fsm.Time(hour) {
		t.Errorf("refresh = %+v, want Valid with the expected expiry", r)
	}

	s.wantVerdict(l, l.access, Valid)
}

func TestRefreshInvalidatesOldTokensAfterGracePeriod(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	first := *l
	s.now += fsm.Time(hour / 2)
	r := s.refresh(l, l.refresh)
	if r.Verdict != Valid || r.Until != s.now+fsm.Time(hour) || r.RefreshUntil != first.refreshUntil {
		t.Fatalf("refresh = %+v, want Valid with the expected expiry", r)
	}
	s.wantEvents(Event{Kind: EventChanged, Session: l.Key})
	s.wantVerdict(l, l.access, Valid)
	s.wantVerdict(l, first.access, Valid) // a request with this token may be in flight
	s.now += fsm.Time(DefaultGrace) - 1
	s.wantVerdict(l, first.access, Valid)
	s.now++
	s.wantVerdict(l, first.access, Superseded)
	s.wantVerdict(l, l.access, Valid)

	s.now += fsm.Time(2 * hour)
	s.wantVerdict(l, l.access, LifetimeExpired)
	second := *l
	s.refresh(l, l.refresh)
	s.wantVerdict(l, l.access, Valid)
	s.wantVerdict(l, first.access, Superseded)
	s.wantVerdict(l, second.access, Superseded) // an exchange does not make an expired token valid again
	s.check()
}

func TestAccessTokenDoesNotOutliveRefreshToken(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	s.now = l.refreshUntil - 5
	if r := s.refresh(l, l.refresh); r.Verdict != Valid || r.Until != l.refreshUntil {
		t.Fatalf("refresh = %+v, want Valid with the expected expiry", r)
	}

	s.now += 5
	s.wantVerdict(l, l.access, LifetimeExpired)
	if r := s.refresh(l, l.refresh); r.Verdict != UnknownToken {
		t.Errorf("refresh with an expired refresh token = %+v, want a rejection", r)
	}

	s.sweep()
	s.wantEnded(l, Expired)
}

// A refresh never shortens a session, because its entry in the expiry index would then be due after the session had expired.
func TestRefreshDoesNotShortenSession(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL, req.RefreshTTL = 0, hour, minute })
	until := l.until
	if r := s.refresh(l, l.refresh); r.Verdict != Valid || r.Until != until {
		t.Errorf("refresh = %+v, want Valid with the expected expiry", r)
	}

	s.now += fsm.Time(minute)
	if r := s.refresh(l, l.refresh); r.Verdict != LifetimeExpired {
		t.Errorf("refresh with an expired refresh token = %+v, want a rejection", r)
	}

	s.wantVerdict(l, l.access, Valid)
	s.now = until
	s.sweep()
	s.wantEnded(l, Expired)
}

// Requests that use the same refresh token at the same time each get their own pair of tokens. Each client can keep refreshing its
// pair, no matter how often the others refresh theirs, without triggering reuse detection.
func TestConcurrentRefreshesStartTheirOwnLines(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)

	token := l.refresh
	tabs := make([]client, maxLines/2)
	for i := range tabs {
		if r := s.refresh(l, token); r.Verdict != Valid {
			t.Fatalf("refresh in tab %d = %+v, want Valid", i, r)
		}
		tabs[i] = *l
		s.now += fsm.Time(DefaultGrace) / maxLines
	}

	for round := range 3 {
		for i := range tabs {
			s.wantVerdict(&tabs[i], tabs[i].access, Valid)
			if r := s.refresh(&tabs[i], tabs[i].refresh); r.Verdict != Valid {
				t.Fatalf("refresh in tab %d, round %d = %+v, want Valid", i, round, r)
			}
			s.now += fsm.Time(second)
		}
	}

	s.check()
	if r := s.refresh(l, token); r.Verdict != ReusedToken {
		t.Errorf("refresh with the first token after its grace period = %+v, want ReusedToken", r)
	}

	s.wantEnded(&tabs[len(tabs)-1], Reused)
	s.check()
}

// An exchanged token stays valid for its grace period, no matter what is exchanged after it.
func TestEveryExchangedTokenHasGracePeriod(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	var old []client
	for range 100 {
		old = append(old, *l)
		s.refresh(l, l.refresh)
	}

	s.now += fsm.Time(DefaultGrace) - 1
	for i := range old {
		s.wantVerdict(&old[i], old[i].access, Valid)
		if r := s.refresh(&old[i], old[i].refresh); r.Verdict != Valid {
			t.Fatalf("refresh with exchanged token %d = %+v, want Valid", i, r)
		}
	}

	s.check()
}

// A token line that is never refreshed expires with its access token, even if other lines are refreshed.
func TestUnusedLineExpires(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	lost := *l
	s.refresh(&lost, l.refresh)
	s.refresh(l, l.refresh)

	for range 4 {
		s.wantVerdict(&lost, lost.access, Valid)
		s.now += fsm.Time(hour / 4)
		s.refresh(l, l.refresh)
	}

	s.wantVerdict(l, l.access, Valid)
	s.wantVerdict(&lost, lost.access, Superseded)
	s.check()
}

// A session keeps a limited number of tokens. If a client refreshes in a loop, the oldest are dropped.
func TestNumberOfTokensIsLimited(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	first := l.refresh
	for range 3 * maxLines {
		s.refresh(l, first)
	}

	for range 2 * maxExchanged {
		s.refresh(l, l.refresh)
	}

	stored, err := decodeRow(s.row(l))
	if err != nil {
		t.Fatal(err)
	}

	r := stored.(*row)
	if current, exchanged := max(len(r.access.current), len(r.refresh.current)), max(len(r.access.exchanged), len(r.refresh.exchanged)); current > maxLines || exchanged > maxExchanged {
		t.Errorf("%d current and %d exchanged tokens are stored", current, exchanged)
	}

	s.wantVerdict(l, l.access, Valid)
}

func TestRefreshDropsOldestLinesOverLimit(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)

	token := l.refresh
	tabs := make([]client, 2*maxLines)
	for i := range tabs {
		s.refresh(l, token)
		tabs[i] = *l
	}

	s.now += fsm.Time(DefaultGrace)
	for i := maxLines; i < len(tabs); i++ {
		if r := s.refresh(&tabs[i], tabs[i].refresh); r.Verdict != Valid {
			t.Fatalf("refresh in tab %d = %+v, want Valid", i, r)
		}
	}

	if r := s.refresh(&tabs[0], tabs[0].refresh); r.Verdict != ReusedToken { // it looks the same as a stolen token
		t.Errorf("refresh of a dropped line after its grace period = %+v, want ReusedToken", r)
	}
}

// A command from below ProofLevel replays as it was executed: the request is rejected, but the session stays valid.
func TestTokenDroppedFromFullRingIsNotReuseWithoutRoot(t *testing.T) {
	s := newShard(t)
	l := s.create("bob", withRefreshTokens)
	first := l.refresh

	for range 2 * maxExchanged {
		s.refresh(l, l.refresh)
	}

	if r := s.refresh(l, first); r.Verdict != Superseded {
		t.Errorf("refresh with a dropped token in its grace period = %+v, want Superseded", r)
	}

	s.now += fsm.Time(DefaultGrace)
	if r := s.refresh(l, first); r.Verdict != ReusedToken {
		t.Errorf("refresh with a dropped token after its grace period = %+v, want ReusedToken", r)
	}

	s.check()
}

// The grace period depends on the kind of the session.
func TestGracePeriodDependsOnKind(t *testing.T) {
	graces := [numKinds]fsm.Millis{DefaultGrace, 3 * DefaultGrace, MaxGrace}
	for i, grace := range graces {
		for wait, want := range map[fsm.Millis]Verdict{grace - 1: Valid, grace: ReusedToken} {
			s := newShard(t)
			l := s.create("ada", func(req *CreateRequest) { withRefreshTokens(req); req.Kind = Kind(i + 1) })
			for range 2 {
				req := &RefreshRequest{l.Key, l.family, l.refresh, s.secret(), s.secret(), graces, 0, Hash{}}
				r := must[RefreshResult](s, s.do(OpRefresh, req))
				if s.now != epoch && r.Verdict != want {
					t.Errorf("kind %d: refresh after %d ms = %+v, want Valid only within the grace period", i+1, wait, r)
				}
				s.now = epoch + fsm.Time(wait)
			}
		}
	}
}

// A refresh whose response was lost is retried with the same, already exchanged token. The retry never revokes the session, but it is
// rejected if tokens were exchanged again and the grace period has ended.
func TestRefreshRetryAfterLostResponse(t *testing.T) {
	tests := map[string]struct {
		wait  fsm.Millis
		since bool // tokens were exchanged again
		code  fsm.Code
	}{
		"at once": {0, false, fsm.OK}, "after another refresh": {0, true, fsm.OK}, "after the grace period": {minute, false, fsm.OK},
		"after the grace period and another refresh": {minute, true, fsm.Conflict},
	}

	for name, test := range tests {
		s := newShard(t)
		l := s.create("ada", withRefreshTokens)
		token := l.refresh
		lost := *l
		s.refresh(l, token)

		at := s.now
		if s.now++; test.since {
			s.refresh(l, l.refresh)
		}

		s.now += fsm.Time(test.wait)
		req := &RefreshRequest{l.Key, l.family, token, s.secret(), s.secret(), [numKinds]fsm.Millis{}, at, Hash{}}

		r := s.do(OpRefresh, req)
		if r.Code != test.code {
			t.Errorf("%s: retried refresh = %v, which has the wrong code", name, r)
		}

		s.wantVerdict(l, l.access, Valid)
		if lost.refresh = req.NextRefresh; test.code == fsm.OK && s.refresh(&lost, lost.refresh).Verdict != Valid {
			t.Errorf("%s: the new refresh token is not valid", name)
		}
		s.check()
	}
}

func TestRefreshTokenReuseEndsSession(t *testing.T) {
	tests := map[string]struct {
		rotations int
		wait      fsm.Millis // after the last rotation
		ends      bool
	}{
		"at once":                  {1, 0, false},
		"in the last moment":       {1, DefaultGrace - 1, false},
		"after the grace":          {1, DefaultGrace, true},
		"long after":               {1, 20 * day, true},
		"of the one before, early": {2, DefaultGrace - 1, false},
		"of the one before, late":  {2, DefaultGrace, true},
		"of a very old one":        {9, hour, true},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", withRefreshTokens)
			old := l.refresh

			for range test.rotations {
				s.refresh(l, l.refresh)
			}

			last := *l
			s.now += fsm.Time(test.wait)

			r := s.refresh(l, old)
			if !test.ends {
				if r.Verdict != Valid {
					t.Fatalf("refresh in the grace period = %+v, want Valid", r)
				}
				s.wantVerdict(l, last.access, Valid)
				return
			}

			if r.Verdict != ReusedToken {
				t.Fatalf("got %+v, want ReusedToken", r)
			}

			s.wantEvents(Event{Kind: EventEnded, Session: l.Key, Reason: Reused})
			s.wantEnded(&last, Reused)
			if r := s.refresh(&last, last.refresh); r.Verdict != UnknownToken {
				t.Errorf("the last refresh token is still accepted: %+v", r)
			}

			s.wantSessions("ada")
			s.check()
		})
	}
}

// Refresh tokens that the session has never issued are rejected, and do not trigger reuse detection.
func TestForeignRefreshTokensChangeNothing(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	other := s.create("ada", withRefreshTokens)
	plain := s.create("ada", nil)
	tests := map[string]struct{ of, with *client }{
		"forged":                         {l, &client{Key: l.Key, family: s.secret(), refresh: s.secret()}},
		"forged family":                  {l, &client{Key: l.Key, family: s.secret(), refresh: l.refresh}},
		"of another session":             {l, &client{Key: l.Key, family: other.family, refresh: other.refresh}},
		"zeros":                          {l, &client{Key: l.Key}},
		"session without refresh tokens": {plain, &client{Key: plain.Key, family: l.family, refresh: l.refresh}},
		"zeros, without refresh tokens":  {plain, &client{Key: plain.Key}},
		"the access token as refresh":    {l, &client{Key: l.Key, family: l.access, refresh: l.access}},
	}

	for name, test := range tests {
		if r := s.refresh(test.with, test.with.refresh); r.Verdict != UnknownToken {
			t.Errorf("%s: refresh = %+v, want UnknownToken", name, r)
		}
		s.wantEvents()
		s.wantVerdict(test.of, test.of.access, Valid)
	}

	if r := s.refresh(l, l.refresh); r.Verdict != Valid {
		t.Errorf("refresh with the session's own token = %+v, want Valid", r)
	}
}
