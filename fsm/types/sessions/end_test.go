package sessions

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestRevokeEndsOnlyListedSessions(t *testing.T) {
	s := newShard(t)
	a := s.create("ada", nil)
	b := s.create("bob", withRefreshTokens)
	c := s.create("bob", nil)

	unknown := &client{Key: Key{keyOf("eve"), a.Number}}
	if n := s.revoke(Revoked, a, b, a, unknown); n != 2 {
		t.Errorf("%d sessions were revoked, want 2", n)
	}

	s.wantEvents(Event{Kind: EventEnded, Session: a.Key, Reason: Revoked}, Event{Kind: EventEnded, Session: b.Key, Reason: Revoked})
	s.wantEnded(a, Revoked)
	s.wantEnded(b, Revoked)
	s.wantVerdict(c, c.access, Valid)
	s.wantSessions("ada")
	s.wantSessions("bob", c)

	if r := s.refresh(b, b.refresh); r.Verdict != UnknownToken {
		t.Errorf("refresh of a revoked session = %+v, want UnknownToken", r)
	}

	if n := s.revoke(LoggedOut, a, b); n != 0 {
		t.Errorf("%d sessions were revoked again", n)
	}

	s.wantEnded(a, Revoked)
	s.check()
}

func TestRevokedSessionThatHadExpiredKeepsItsEndReason(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	s.now += fsm.Time(30 * minute)
	if n := s.revoke(LoggedOut, l); n != 0 {
		t.Errorf("%d sessions were revoked, want 0", n)
	}

	s.wantEnded(l, Idle)
}

func TestRevokeUserFiltersByLoginAndExcept(t *testing.T) {
	inLogin := func(loginHash uint64) func(*CreateRequest) {
		return func(req *CreateRequest) { req.Login = loginHash }
	}

	tests := map[string]struct {
		except    int // 1-based index of the session to keep, or 0 for none
		loginHash uint64
		ends      []int
	}{
		"all":                       {0, 0, []int{1, 2, 3, 4}},
		"all but one":               {3, 0, []int{1, 2, 4}},
		"a login":                   {0, 7, []int{2, 3}},
		"a login but one":           {2, 7, []int{3}},
		"a login but one of others": {1, 7, []int{2, 3}},
		"a login that is unknown":   {0, 9, nil},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			logins := []*client{nil, s.create("ada", nil), s.create("ada", inLogin(7)), s.create("ada", inLogin(7)), s.create("ada", inLogin(8))}
			other := s.create("bob", inLogin(7))
			expired := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.Login = minute, 7 })
			s.now += fsm.Time(minute)

			req := &RevokeUserRequest{User: keyOf("ada"), Reason: LoggedOut, Login: test.loginHash}
			if test.except > 0 {
				req.Except = logins[test.except].Number
			}

			if n := must[Count](s, s.do(OpRevokeUser, req)).N; int(n) != len(test.ends) {
				t.Errorf("%d sessions ended, want %d", n, len(test.ends))
			}

			ends := make(map[int]bool)
			for _, i := range test.ends {
				ends[i] = true
				s.wantEnded(logins[i], LoggedOut)
			}

			for i, l := range logins[1:] {
				if !ends[i+1] {
					s.wantVerdict(l, l.access, Valid)
				}
			}

			s.sweep()
			s.wantEnded(expired, Idle)
			s.wantVerdict(other, other.access, Valid)
			s.check()
		})
	}
}

func TestPurgeUserDeletesEverything(t *testing.T) {
	s := newShard(t)
	secrets := func(req *CreateRequest) { req.Attributes = []byte("secret") }
	a := s.create("ada", secrets)
	b := s.create("ada", withRefreshTokens)
	gone := s.create("ada", secrets)

	s.revoke(LoggedOut, gone)
	if n := must[Count](s, s.do(OpPurgeUser, &PurgeUserRequest{keyOf("ada")})).N; n != 2 {
		t.Errorf("%d sessions ended, want 2", n)
	}

	s.wantEvents(Event{Kind: EventEnded, Session: a.Key, Reason: Erased}, Event{Kind: EventEnded, Session: b.Key, Reason: Erased})
	for _, l := range []*client{a, b, gone} {
		s.wantVerdict(l, l.access, UnknownToken)
		s.wantCode(s.query(OpGet, &GetRequest{l.Key}), fsm.NotFound)
	}

	if h := s.history("ada"); len(h) != 0 {
		t.Errorf("history after the purge = %+v, want empty", h)
	}
	if keys := s.keysByPrefix(); len(keys) != 1 || keys[keyCounts[0]] != 1 {
		t.Errorf("keys after the purge = %v, want only the counts", keys)
	}

	c := s.counts()
	if c.Active[Web] != 0 || c.Created[Web] != 3 || c.Ended[Erased] != 2 || c.Ended[LoggedOut] != 1 {
		t.Errorf("counts = %+v, want 0 active, 3 created, 2 erased, 1 logged out", c)
	}

	s.drain()
	if n := len(s.cachedStore.Keys); n != 2 { // the counts and the applied index
		t.Errorf("after the last sweep %d keys are left: %q", n, s.cachedStore.Keys)
	}
}

func TestPurgeOfUnknownUserChangesNothing(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	if n := must[Count](s, s.do(OpPurgeUser, &PurgeUserRequest{keyOf("bob")})).N; n != 0 {
		t.Errorf("%d sessions ended, want 0", n)
	}

	s.wantVerdict(l, l.access, Valid)
	s.check()
}

// Only a client with one of a session's most recent tokens may learn why the session ended. Others must not even learn that it existed.
func TestValidateRevealsEndReasonOnlyToTokenHolders(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	old := l.access
	s.refresh(l, l.refresh)
	s.now += 3
	s.revoke(Suspicious, l)
	s.now += 5
	s.wantEnded(l, Suspicious)
	s.wantVerdict(l, old, Ended)
	s.wantVerdict(l, l.refresh, UnknownToken)
	s.wantVerdict(l, s.secret(), UnknownToken)

	i := s.validate(l.Key, l.access)
	if i.Created != epoch || i.Until != s.now-5 || string(i.Profile) != "sealed ada" {
		t.Errorf("validate = %+v, want the ended session's times and profile", i)
	}

	if got := s.get(l.Key); got.Reason != Suspicious {
		t.Errorf("get returns %+v, want the reason Suspicious", got)
	}
}

func TestHistoryKeepsEndedSessionsFor30Days(t *testing.T) {
	s := newShard(t)
	a := s.create("ada", nil)
	b := s.create("ada", nil)
	s.create("bob", nil)
	s.revoke(LoggedOut, b)
	s.now += fsm.Time(30 * minute)
	before := s.history("ada")
	s.sweep()

	h := s.history("ada")
	if !reflect.DeepEqual(before, h) {
		t.Errorf("the history is %+v before a sweep and %+v after it", before, h)
	}

	if len(h) != 2 || h[0].Session != a.Key || h[0].Reason != Idle || h[0].Until != s.now ||
		h[1].Session != b.Key || h[1].Reason != LoggedOut || h[1].Until != epoch || string(h[1].Profile) != "sealed ada" {
		t.Errorf("history = %+v, want the idle session, then the logged-out session", h)
	}

	s.now = epoch + historyRetention - 1
	s.sweep()
	if n := len(s.history("ada")); n != 2 {
		t.Errorf("just before 30 days have passed the history has %d sessions, want 2", n)
	}

	s.now++
	s.sweep()
	if h := s.history("ada"); len(h) != 1 || h[0].Session != a.Key {
		t.Errorf("after 30 days the history is %+v", h)
	}

	s.wantVerdict(b, b.access, UnknownToken)
	s.drain()
	if keys := s.keysByPrefix(); len(keys) != 1 {
		t.Errorf("after the last sweep these keys are left: %v", keys)
	}
}

func TestHistoryEvictsOldestWhenFull(t *testing.T) {
	s := newShard(t)
	var logins []*client
	for i := range maxHistory + 5 {
		logins = append(logins, s.create("ada", func(req *CreateRequest) { req.Profile = fmt.Append(nil, i) }))
	}

	last := logins[0]
	s.revoke(LoggedOut, logins[1:]...)
	s.revoke(Revoked, last)

	h := s.history("ada")
	if len(h) != maxHistory || h[0].Session != last.Key || h[1].Session != logins[6].Key {
		t.Errorf("the history has %d sessions and begins with %+v %+v", len(h), h[0], h[1])
	}

	s.wantEnded(last, Revoked)
	s.wantVerdict(logins[5], logins[5].access, UnknownToken)
	s.check()

	s.drain()
	if keys := s.keysByPrefix(); len(keys) != 1 {
		t.Errorf("after the last sweep these keys are left: %v", keys)
	}
}

// expiryIndexLen returns the number of entries in the expiry index.
func (s *shard) expiryIndexLen() (n int) {
	s.t.Helper()
	s.sync()

	for k := range s.cachedStore.Keys {
		if k[:2] == "\x00x" {
			n++
		}
	}
	return n
}

// advance advances shard time by span, sweeping whenever an expiry is due.
func (s *shard) advance(span fsm.Millis) {
	s.t.Helper()
	for end := s.now + fsm.Time(span); ; s.sweep() {
		next := s.machine.NextExpiry()
		if next == 0 || next > end {
			s.now = end
			return
		}
		s.now = max(s.now, next)
	}
}

// Sessions that end early must stay in the expiry index for a day at most, not until their original expiry. Otherwise,
// frequent logins and logouts would fill it.
func TestExpiryIndexStaysSmall(t *testing.T) {
	const interval = 2 * hour
	tests := map[string]func(s *shard){
		"evicted": func(s *shard) {
			s.create("ada", func(req *CreateRequest) { withRefreshTokens(req); req.MaxSessions, req.Evict = 1, true })
		},
		"logged out": func(s *shard) { s.revoke(LoggedOut, s.create("ada", withRefreshTokens)) },
		"erased": func(s *shard) {
			s.create("ada", withRefreshTokens)
			s.do(OpPurgeUser, &PurgeUserRequest{keyOf("ada")})
		},
	}

	for name, churn := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			for range 40 * day / interval {
				churn(s)
				s.advance(interval)
			}

			// Two entries per session of the last day (session and history record), a full history, and the live session.
			const limit = 2*day/interval + maxHistory + 1
			if n := s.expiryIndexLen(); n > int(limit) {
				t.Errorf("after 40 days the index has %d entries, want at most %d", n, limit)
			}

			s.check()
			s.checkExpiryIndex()
			s.drain()
			if n := s.expiryIndexLen(); n != 0 {
				t.Errorf("after the last sweep the index has %d entries", n)
			}
		})
	}
}

// One sweep processes at most fsm.MaxSweep sessions, and the next sweep handles the rest.
func TestManyExpiredSessionsNeedSeveralSweeps(t *testing.T) {
	s := newShard(t)
	for i := range 3 * fsm.MaxSweep / 2 {
		s.create(fmt.Sprint(i%5), func(req *CreateRequest) { req.IdleTimeout = minute })
	}

	s.now += fsm.Time(minute)
	s.sweep()
	if n := len(s.events); n != fsm.MaxSweep {
		t.Errorf("the first sweep ended %d sessions, want MaxSweep", n)
	}

	s.check()
	s.sweep()
	if n := len(s.events); n != fsm.MaxSweep/2 {
		t.Errorf("the second sweep ended %d sessions, want MaxSweep/2", n)
	}

	if c := s.counts(); c.Active[Web] != 0 || c.Ended[Idle] != 3*fsm.MaxSweep/2 {
		t.Errorf("counts = %+v, want all sessions ended as idle", c)
	}

	s.check()
}
