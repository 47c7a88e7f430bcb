package sessions

import (
	"fmt"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestScanReturnsAllLiveSessionsOnce(t *testing.T) {
	s := newShard(t)
	var want []Key
	for i := range 12 {
		l := s.create(fmt.Sprint(i%4), func(req *CreateRequest) {
			if i%3 == 0 {
				req.IdleTimeout = minute
			}
		})

		switch i % 3 {
		case 1:
			s.revoke(LoggedOut, l)
		case 2:
			want = append(want, l.Key)
		}
	}

	slices.SortFunc(want, func(a, b Key) int { return slices.Compare(a.Append(nil), b.Append(nil)) })
	s.now += fsm.Time(minute)

	for limit := uint32(1); limit < 14; limit++ {
		var got []Key
		req := &ScanRequest{Limit: limit}
		for {
			page := must[InfoPage](s, s.query(OpScan, req))
			if len(page.List) > int(limit) {
				t.Fatalf("a page has %d sessions, want at most %d", len(page.List), limit)
			}

			for _, i := range page.List {
				if i.Verdict != Valid || len(i.Profile) == 0 {
					t.Errorf("got %+v, want a valid session with a profile", i)
				}
				got = append(got, i.Session)
			}

			if !page.More {
				break
			}
			req.After = page.Next
		}

		if !slices.Equal(got, want) {
			t.Errorf("pages of %d: got %x, want %x", limit, got, want)
		}
	}
}

func TestScansWithInvalidLimitsAreNotDecoded(t *testing.T) {
	for _, limit := range []uint32{0, MaxScan + 1, 1<<32 - 1} {
		if new(ScanRequest).Decode((&ScanRequest{Limit: limit}).Append(nil)) == nil {
			t.Errorf("a scan of sessions with limit %d was decoded", limit)
		}
		if new(ScanSavedRequest).Decode((&ScanSavedRequest{Limit: limit}).Append(nil)) == nil {
			t.Errorf("a scan of saved sessions with limit %d was decoded", limit)
		}
	}
}

func TestCountsByKindAndReason(t *testing.T) {
	s := newShard(t)
	if c := s.counts(); c.Active[Web] != 0 || c.Ended[Idle] != 0 {
		t.Errorf("counts of an empty shard = %+v, want zeros", c)
	}

	kind := func(k Kind) func(*CreateRequest) { return func(req *CreateRequest) { req.Kind = k } }
	web := s.create("ada", nil)
	mobile := s.create("ada", kind(Mobile))
	s.create("bob", kind(API))
	s.create("ada", kind(API))
	s.revoke(LoggedOut, web)
	s.do(OpMark, &MarkRequest{Session: mobile.Key, Signal: Burst, Action: EndSession})
	s.do(OpPurgeUser, &PurgeUserRequest{keyOf("ada")})

	s.now += fsm.Time(30 * minute)
	if c := s.counts(); c.Active[API] != 1 {
		t.Errorf("counts before the sweep = %+v, want 1 active API session", c)
	}

	s.sweep()
	got, want := s.counts(), Counts{
		Active:  map[Kind]uint64{Web: 0, Mobile: 0, API: 0},
		Created: map[Kind]uint64{Web: 1, Mobile: 1, API: 2},
		Ended: map[Reason]uint64{
			LoggedOut: 1, Revoked: 0, Idle: 1, Expired: 0, Evicted: 0, Reused: 0, Suspicious: 1, Erased: 1,
		},
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestListReturnsOnlyLiveSessionsOfUser(t *testing.T) {
	s := newShard(t)
	a := s.create("ada", nil)
	b := s.create("ada", withRefreshTokens)
	c := s.create("bob", nil)
	s.wantSessions("ada", a, b)
	s.wantSessions("bob", c)

	s.wantSessions("eve")
	if i := s.list("ada")[1]; i.Verdict != Valid || i.RefreshUntil != b.refreshUntil || string(i.Profile) != "sealed ada" {
		t.Errorf("listed session = %+v, want valid with its refresh expiry and profile", i)
	}

	s.now += fsm.Time(hour) // session a expires; b stays live because only its access token expires
	s.wantSessions("ada", b)
}

// Users whose keys are next to each other must not see each other's sessions.
func TestHistoryOfUsersWithAdjacentKeysIsSeparate(t *testing.T) {
	s := newShard(t)
	users := []UserKey{{}, {15: 1}, {0: 0xff, 15: 0xff}, {}}
	for i := range users[3] {
		users[3][i] = 0xff
	}

	for _, u := range users {
		for range 2 {
			req := s.request("x", nil)
			req.User = u
			k := must[CreateResult](s, s.do(OpCreate, req)).Session
			s.revoke(LoggedOut, &client{Key: k})
		}
	}

	for _, u := range users {
		h := must[InfoPage](s, s.query(OpHistory, &ListRequest{u})).List
		if len(h) != 2 || h[0].Session.User != u || h[1].Session.User != u {
			t.Errorf("history of %x = %+v, want only that user's 2 sessions", u, h)
		}
	}

	s.check()
}

func TestUserKeyDependsOnSlotAndName(t *testing.T) {
	k := NewUserKey(0xabcd, "ada")
	if k.Slot() != 0xabcd || k == NewUserKey(0xabcd, "bob") || k == NewUserKey(0xabce, "ada") || k != NewUserKey(0xabcd, "ada") {
		t.Errorf("key %x has slot %x, or equals that of another user", k, k.Slot())
	}
}

func TestReasonsHaveDifferentNames(t *testing.T) {
	seen := make(map[string]bool)
	for r := LoggedOut; r <= numReasons; r++ {
		if name := r.String(); seen[name] || name == "" || name == "unknown" {
			t.Errorf("reason %d has the name %q", r, name)
		}
		seen[r.String()] = true
	}

	if name := Reason(numReasons + 1).String(); name != "unknown" {
		t.Errorf("an unknown reason has the name %q", name)
	}
}
