package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestValidateAcceptsOnlyTokensOfTheSession(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Attributes = []byte("some") })
	other := s.create("ada", nil)
	s.verdict(l, l.access, Valid)
	s.verdict(l, other.access, UnknownToken)
	s.verdict(l, s.secret(), UnknownToken)
	s.verdict(&login{Key: Key{l.User, l.Number + 1}}, l.access, UnknownToken)

	s.verdict(&login{Key: Key{keyOf("bob"), l.Number}}, l.access, UnknownToken)
	if i := s.validate(l.Key, s.secret()); len(i.Profile) > 0 || i.Created != 0 {
		t.Errorf("a forged token reveals %+v", i)
	}

	with := into[Info](s, s.query(OpValidate, &ValidateRequest{Session: l.Key, Token: l.access, Attributes: true}))
	if with.Version != 1 || string(with.Attributes) != "some" || string(with.Profile) != "sealed ada" {
		t.Errorf("with attributes: %+v", with)
	}

	if without := s.validate(l.Key, l.access); without.Version != 0 || len(without.Attributes) != 0 {
		t.Errorf("without attributes: %+v", without)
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
		"idle":              {func(q *CreateRequest) { q.Idle, q.Life = minute, hour }, minute, IdleTooLong, Idle},
		"absolute":          {func(q *CreateRequest) { q.Idle, q.Life = 0, hour }, hour, TimeOver, Expired},
		"absolute and idle": {func(q *CreateRequest) { q.Idle, q.Life = hour, minute }, minute, TimeOver, Expired},
		"both at once":      {func(q *CreateRequest) { q.Idle, q.Life = hour, hour }, hour, TimeOver, Expired},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", test.change)
			s.now += fsm.Time(test.life) - 1
			s.sweep()
			s.verdict(l, l.access, Valid)
			s.lists("ada", l)
			s.now++
			s.verdict(l, l.access, test.before)
			s.verdict(l, s.secret(), UnknownToken)

			s.lists("ada")
			if i := s.get(l.Key); i.Verdict != Ended || i.Reason != test.reason || i.Until != s.now {
				t.Errorf("before the sweep: %+v", i)
			}

			s.sweep()
			s.emitted(Event{Kind: EventEnded, Session: l.Key, Reason: test.reason})
			s.ended(l, test.reason)
			s.check()
		})
	}
}

func TestTouchExtendsTheIdleTimeout(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Idle, q.Life = minute, hour })
	half := fsm.Time(minute / 2)

	s.now += half
	if n := s.touch(s.now, l, l); n != 1 {
		t.Errorf("two uses at the same time changed %d sessions, want 1", n)
	}

	s.emitted()
	if n := s.touch(s.now-1, l); n != 0 {
		t.Errorf("an older use changed %d sessions, want 0", n)
	}

	if n := s.touch(s.now+5000, l); n != 0 {
		t.Errorf("a use in the future changed %d sessions, want 0", n)
	}

	s.now += fsm.Time(minute) - 1
	s.verdict(l, l.access, Valid)
	s.sweep() // the expiry index has the time from the creation

	s.verdict(l, l.access, Valid)
	if n := s.touch(s.now, l); n != 1 {
		t.Errorf("a use just before the timeout changed %d sessions, want 1", n)
	}

	s.now += fsm.Time(minute)
	s.verdict(l, l.access, IdleTooLong)
	if n := s.touch(s.now-1, l); n != 0 {
		t.Errorf("a use that was reported too late changed %d sessions, want 0", n)
	}

	s.verdict(l, l.access, IdleTooLong)
	s.sweep()
	s.ended(l, Idle)
	if n := s.touch(s.now, l); n != 0 {
		t.Errorf("a use of an ended session changed %d sessions, want 0", n)
	}

	s.ended(l, Idle)
	s.check()
}

func TestTouchDoesNotExtendTheMaximumLifetime(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Idle, q.Life = 40*minute, hour })
	for range 3 {
		s.now += fsm.Time(20*minute) - 1
		s.touch(s.now, l)
	}

	s.now = l.until
	s.verdict(l, l.access, TimeOver)
}

// After its idle timeout, a remembered session needs a refresh. A touch is not enough.
func TestTouchDoesNotReplaceARefresh(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Idle, q.Life, q.RefreshLife = minute, hour, 30*day })
	s.now += fsm.Time(minute)
	if n := s.touch(s.now, l); n != 0 {
		t.Errorf("touch changed %d sessions, want 0", n)
	}

	s.verdict(l, l.access, IdleTooLong)
	s.lists("ada", l)
	if r := s.refresh(l, l.refresh); r.Verdict != Valid || r.Until != s.now+fsm.Time(hour) {
		t.Errorf("refresh: %+v", r)
	}

	s.verdict(l, l.access, Valid)
}

func TestRefreshReplacesTokensAfterAGracePeriod(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	first := *l
	s.now += fsm.Time(hour / 2)
	r := s.refresh(l, l.refresh)
	if r.Verdict != Valid || r.Until != s.now+fsm.Time(hour) || r.RefreshUntil != first.refreshUntil {
		t.Fatalf("refresh: %+v", r)
	}
	s.emitted(Event{Kind: EventChanged, Session: l.Key})
	s.verdict(l, l.access, Valid)
	s.verdict(l, first.access, Valid) // a request with this token may be in flight
	s.now += fsm.Time(Grace) - 1
	s.verdict(l, first.access, Valid)
	s.now++
	s.verdict(l, first.access, RotatedAway)
	s.verdict(l, l.access, Valid)

	s.now += fsm.Time(2 * hour)
	s.verdict(l, l.access, TimeOver)
	second := *l
	s.refresh(l, l.refresh)
	s.verdict(l, l.access, Valid)
	s.verdict(l, first.access, RotatedAway)
	s.verdict(l, second.access, RotatedAway) // an exchange does not make an expired token valid again
	s.check()
}

func TestAccessTokensExpireWithTheRefreshTokens(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	s.now = l.refreshUntil - 5
	if r := s.refresh(l, l.refresh); r.Verdict != Valid || r.Until != l.refreshUntil {
		t.Fatalf("refresh: %+v", r)
	}

	s.now += 5
	s.verdict(l, l.access, TimeOver)
	if r := s.refresh(l, l.refresh); r.Verdict != UnknownToken {
		t.Errorf("after the expiry of the refresh token: %+v", r)
	}

	s.sweep()
	s.ended(l, Expired)
}

// A refresh never shortens a session, because its entry in the expiry index would be too late.
func TestRefreshDoesNotShortenASession(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Idle, q.Life, q.RefreshLife = 0, hour, minute })
	until := l.until
	if r := s.refresh(l, l.refresh); r.Verdict != Valid || r.Until != until {
		t.Errorf("refresh: %+v", r)
	}

	s.now += fsm.Time(minute)
	if r := s.refresh(l, l.refresh); r.Verdict != TimeOver {
		t.Errorf("after the expiry of the refresh token: %+v", r)
	}

	s.verdict(l, l.access, Valid)
	s.now = until
	s.sweep()
	s.ended(l, Expired)
}

// Requests that use the same refresh token at the same time each get their own pair of tokens. Each caller can keep
// refreshing its pair, no matter how often the others refresh theirs, because none of them did anything wrong.
func TestConcurrentRefreshesStartTheirOwnLines(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)

	token := l.refresh
	tabs := make([]login, maxLines/2)
	for i := range tabs {
		if r := s.refresh(l, token); r.Verdict != Valid {
			t.Fatalf("tab %d: %+v", i, r)
		}
		tabs[i] = *l
		s.now += fsm.Time(Grace) / maxLines
	}

	for round := range 3 {
		for i := range tabs {
			s.verdict(&tabs[i], tabs[i].access, Valid)
			if r := s.refresh(&tabs[i], tabs[i].refresh); r.Verdict != Valid {
				t.Fatalf("tab %d, round %d: %+v", i, round, r)
			}
			s.now += fsm.Time(second)
		}
	}

	s.check()
	if r := s.refresh(l, token); r.Verdict != ReusedToken {
		t.Errorf("the first token, long after its grace period: %+v", r)
	}

	s.ended(&tabs[len(tabs)-1], Reused)
	s.check()
}

// An exchanged token stays valid for its grace period, no matter what is exchanged after it.
func TestEveryExchangedTokenHasAGracePeriod(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	var old []login
	for range 100 {
		old = append(old, *l)
		s.refresh(l, l.refresh)
	}

	s.now += fsm.Time(Grace) - 1
	for i := range old {
		s.verdict(&old[i], old[i].access, Valid)
		if r := s.refresh(&old[i], old[i].refresh); r.Verdict != Valid {
			t.Fatalf("token %d: %+v", i, r)
		}
	}

	s.check()
}

// A line that nobody refreshes ends with its access token, even if other lines are refreshed.
func TestUnusedLineExpires(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	lost := *l
	s.refresh(&lost, l.refresh)
	s.refresh(l, l.refresh)

	for range 4 {
		s.verdict(&lost, lost.access, Valid)
		s.now += fsm.Time(hour / 4)
		s.refresh(l, l.refresh)
	}

	s.verdict(l, l.access, Valid)
	s.verdict(&lost, lost.access, RotatedAway)
	s.check()
}

// A session keeps a limited number of tokens. If a client refreshes in a loop, the oldest are dropped.
func TestNumberOfTokensIsLimited(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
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
	if now, spent := max(len(r.access.current), len(r.refresh.current)), max(len(r.access.exchanged), len(r.refresh.exchanged)); now > maxLines || spent > maxExchanged {
		t.Errorf("%d current and %d exchanged tokens are stored", now, spent)
	}

	s.verdict(l, l.access, Valid)
}

func TestOnlyTheNewestLinesAreKept(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)

	token := l.refresh
	tabs := make([]login, 2*maxLines)
	for i := range tabs {
		s.refresh(l, token)
		tabs[i] = *l
	}

	s.now += fsm.Time(Grace)
	for i := maxLines; i < len(tabs); i++ {
		if r := s.refresh(&tabs[i], tabs[i].refresh); r.Verdict != Valid {
			t.Fatalf("tab %d: %+v", i, r)
		}
	}

	if r := s.refresh(&tabs[0], tabs[0].refresh); r.Verdict != ReusedToken { // it looks the same as a stolen token
		t.Errorf("a dropped line after its grace period: %+v", r)
	}
}

// The request is rejected but the session goes on, because the holder of the token did nothing wrong.
func TestATokenThatIsDroppedInItsGracePeriodDoesNotEndTheSession(t *testing.T) {
	s := newShard(t)
	l := s.create("bob", remembered)
	first := l.refresh

	for range 2 * maxExchanged {
		s.refresh(l, l.refresh)
	}

	if r := s.refresh(l, first); r.Verdict != RotatedAway {
		t.Errorf("a dropped token in its grace period: %+v", r)
	}

	s.now += fsm.Time(Grace)
	if r := s.refresh(l, first); r.Verdict != ReusedToken {
		t.Errorf("a dropped token after its grace period: %+v", r)
	}

	s.check()
}

// The grace period depends on the kind of the session.
func TestGracePeriodDependsOnTheKind(t *testing.T) {
	graces := [kinds]fsm.Millis{Grace, 3 * Grace, MaxGrace}
	for i, grace := range graces {
		for wait, want := range map[fsm.Millis]Verdict{grace - 1: Valid, grace: ReusedToken} {
			s := newShard(t)
			l := s.create("ada", func(q *CreateRequest) { remembered(q); q.Kind = Kind(i + 1) })
			for range 2 {
				q := &RefreshRequest{l.Key, l.family, l.refresh, s.secret(), s.secret(), graces, 0}
				r := into[RefreshResult](s, s.do(OpRefresh, q))
				if s.now != epoch && r.Verdict != want {
					t.Errorf("kind %d after %d ms: %+v", i+1, wait, r)
				}
				s.now = epoch + fsm.Time(wait)
			}
		}
	}
}

// A refresh whose response was lost is repeated with the token that it exchanged. This never ends the session. It is
// rejected if tokens were exchanged again and the grace period has ended.
func TestRefreshCanBeRepeatedAfterALostResponse(t *testing.T) {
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
		l := s.create("ada", remembered)
		token := l.refresh
		lost := *l
		s.refresh(l, token)

		at := s.now
		if s.now++; test.since {
			s.refresh(l, l.refresh)
		}

		s.now += fsm.Time(test.wait)
		q := &RefreshRequest{l.Key, l.family, token, s.secret(), s.secret(), [kinds]fsm.Millis{}, at}

		r := s.do(OpRefresh, q)
		if r.Code != test.code {
			t.Errorf("%s: %v", name, r)
		}

		s.verdict(l, l.access, Valid)
		if lost.refresh = q.Next; test.code == fsm.OK && s.refresh(&lost, lost.refresh).Verdict != Valid {
			t.Errorf("%s: the new refresh token is not valid", name)
		}
		s.check()
	}
}

func TestReusedRefreshTokenEndsTheSession(t *testing.T) {
	tests := map[string]struct {
		rotations int
		wait      fsm.Millis // after the last rotation
		ends      bool
	}{
		"at once":                  {1, 0, false},
		"in the last moment":       {1, Grace - 1, false},
		"after the grace":          {1, Grace, true},
		"long after":               {1, 20 * day, true},
		"of the one before, early": {2, Grace - 1, false},
		"of the one before, late":  {2, Grace, true},
		"of a very old one":        {9, hour, true},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			l := s.create("ada", remembered)
			old := l.refresh

			for range test.rotations {
				s.refresh(l, l.refresh)
			}

			last := *l
			s.now += fsm.Time(test.wait)

			r := s.refresh(l, old)
			if !test.ends {
				if r.Verdict != Valid {
					t.Fatalf("in the grace period: %+v", r)
				}
				s.verdict(l, last.access, Valid)
				return
			}

			if r.Verdict != ReusedToken {
				t.Fatalf("got %+v, want ReusedToken", r)
			}

			s.emitted(Event{Kind: EventEnded, Session: l.Key, Reason: Reused})
			s.ended(&last, Reused)
			if r := s.refresh(&last, last.refresh); r.Verdict != UnknownToken {
				t.Errorf("the last refresh token is still accepted: %+v", r)
			}

			s.lists("ada")
			s.check()
		})
	}
}

// Refresh tokens that the session has never issued can neither be used nor end it.
func TestForeignRefreshTokensChangeNothing(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)

	other := s.create("ada", remembered)
	plain := s.create("ada", nil)
	tests := map[string]struct{ of, with *login }{
		"forged":                         {l, &login{Key: l.Key, family: s.secret(), refresh: s.secret()}},
		"forged family":                  {l, &login{Key: l.Key, family: s.secret(), refresh: l.refresh}},
		"of another session":             {l, &login{Key: l.Key, family: other.family, refresh: other.refresh}},
		"zeros":                          {l, &login{Key: l.Key}},
		"session without refresh tokens": {plain, &login{Key: plain.Key, family: l.family, refresh: l.refresh}},
		"zeros, without refresh tokens":  {plain, &login{Key: plain.Key}},
		"the access token as refresh":    {l, &login{Key: l.Key, family: l.access, refresh: l.access}},
	}

	for name, test := range tests {
		if r := s.refresh(test.with, test.with.refresh); r.Verdict != UnknownToken {
			t.Errorf("%s: %+v", name, r)
		}
		s.emitted()
		s.verdict(test.of, test.of.access, Valid)
	}

	if r := s.refresh(l, l.refresh); r.Verdict != Valid {
		t.Errorf("the right refresh token: %+v", r)
	}
}
