package sessions

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func (s *shard) save(token Hash, until fsm.Time, text string) fsm.Result {
	s.t.Helper()
	return s.do(OpSave, &SaveRequest{token, until, []byte(text)})
}

// saveNew saves a session, and fails the test if it already existed.
func (s *shard) saveNew(token Hash, until fsm.Time, text string) {
	s.t.Helper()
	if must[FoundResult](s, s.save(token, until, text)).Found {
		s.t.Fatalf("the session was already saved")
	}
}

func (s *shard) drop(token Hash) bool {
	s.t.Helper()
	return must[FoundResult](s, s.do(OpDrop, &DropRequest{token})).Found
}

func (s *shard) find(token Hash) (string, bool) {
	s.t.Helper()
	r := must[Saved](s, s.query(OpFindSaved, &DropRequest{token}))
	return string(r.Ciphertext), r.Found
}

// wantSaved fails the test unless the saved session has this content; "" means that there is none.
func (s *shard) wantSaved(token Hash, want string) {
	s.t.Helper()
	if text, found := s.find(token); text != want || found != (want != "") {
		s.t.Fatalf("found %q, %v at %d; want %q", text, found, s.now, want)
	}
}

func TestSavedSessionIsFoundUntilItExpires(t *testing.T) {
	s := newShard(t)
	token := s.secret()
	s.wantSaved(token, "")
	s.saveNew(token, s.now+500, "one")
	s.wantEvents()
	s.wantSaved(token, "one")

	s.wantSaved(s.secret(), "")
	if !must[FoundResult](s, s.save(token, s.now+1000, "two")).Found {
		t.Error("the second save did not find the session")
	}

	s.now += 999
	s.sweep() // the expiry index still has the expiry set by the first save
	s.wantSaved(token, "two")
	s.now++
	s.wantSaved(token, "")

	s.sweep()
	if size := s.savedSize(token); size == 0 || size > 10 {
		t.Errorf("%d bytes are stored for an expired session, want a tombstone", size)
	}

	s.now += tombstoneTTL
	s.sweep()
	if keys := s.keysByPrefix(); len(keys) != 0 {
		t.Errorf("remaining keys = %v, want none", keys)
	}
}

// savedSize returns the number of bytes that are stored for a saved session.
func (s *shard) savedSize(token Hash) int {
	s.t.Helper()
	s.sync()
	return len(s.cachedStore.Keys[string(append([]byte{TypeID}, token.storageKey(prefixSaved)...))])
}

// If a session is saved again with an earlier expiry, it must be deleted at that time.
func TestSavedSessionCanExpireEarlier(t *testing.T) {
	s := newShard(t)
	token := s.secret()
	s.saveNew(token, s.now+fsm.Time(day), "one")
	s.save(token, s.now+1000, "two")
	s.now += 1000
	s.wantSaved(token, "")

	s.sweep()
	if size := s.savedSize(token); size > 10 {
		t.Errorf("%d bytes are stored for an expired session", size)
	}

	s.drain()
}

// A framework that computes the expiry again for each save may get slightly earlier times. As long as the expiry is
// more than a day away, this must not add entries to the expiry index.
func TestRepeatedSavesAddNoIndexEntries(t *testing.T) {
	s := newShard(t)
	token := s.secret()
	end := s.now + fsm.Time(20*day)
	s.saveNew(token, end, "0")

	for i := range fsm.Time(200) {
		s.advance(hour)
		end -= 1 + i%2
		s.save(token, end, fmt.Sprint(i))
		if n := s.expiryIndexLen(); n != 1 {
			t.Fatalf("after %d saves the expiry index has %d entries, want 1", i+2, n)
		}
		s.checkExpiryIndex()
	}

	s.advance(20 * day)
	if n := s.expiryIndexLen() + len(s.keysByPrefix()); n != 0 || s.now < end {
		t.Errorf("%d keys are left", n)
	}
}

func TestSavedSessionExpiresAfterMaxLife(t *testing.T) {
	s := newShard(t)
	token := s.secret()
	s.saveNew(token, s.now+2*fsm.Time(MaxLife), "long")
	s.now += fsm.Time(MaxLife) - 1
	s.wantSaved(token, "long")
	s.now++
	s.wantSaved(token, "")
}

// A request that loaded a session before its expiry must not restore it afterwards.
func TestSaveAfterExpiryIsRejected(t *testing.T) {
	tests := map[string]struct {
		swept bool
		wait  fsm.Millis // time from the expiry until the next save
		gone  bool
	}{
		"at once":                  {false, 0, false},
		"after a sweep":            {true, 0, false},
		"within an hour":           {true, hour - 1, false},
		"later than any request":   {true, hour, true},
		"in the past already":      {false, -2 * minute, false},
		"in the past, and a sweep": {true, -2 * minute, false},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			token := s.secret()
			s.saveNew(token, s.now+min(fsm.Time(test.wait), 0)+fsm.Time(minute), "one")

			s.now += fsm.Time(minute)
			if test.swept {
				s.sweep()
			}

			s.now += fsm.Time(max(test.wait, 0))
			if test.swept {
				s.sweep()
			}

			if test.gone {
				s.saveNew(token, s.now+5, "another")
				return
			}

			s.wantCode(s.save(token, s.now+fsm.Time(day), "two"), fsm.Conflict)
			s.wantSaved(token, "")
			if s.drop(token) {
				t.Error("drop found an expired session")
			}

			s.wantCode(s.save(token, s.now+fsm.Time(day), "three"), fsm.Conflict)
			s.drain()
		})
	}
}

// A request that started before a logout must not restore the session by saving it afterwards.
func TestSaveAfterDropIsRejected(t *testing.T) {
	tests := map[string]struct {
		left fsm.Millis // remaining lifetime at the drop
		wait fsm.Millis // time from the drop to the next save
		gone bool       // the tombstone has been deleted
	}{
		"at once":                        {day, 0, false},
		"just before its expiry":         {day, day - 1, false},
		"at its expiry":                  {day, day, true},
		"dropped just before its expiry": {1, 10 * minute, false},
		"dropped just before its expiry, after an hour": {1, hour - 1, false},
		"dropped just before its expiry, later":         {1, hour, true},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			token := s.secret()
			s.saveNew(token, s.now+fsm.Time(day), "one")

			s.now += fsm.Time(day - test.left)
			if !s.drop(token) {
				t.Error("drop did not find the session")
			}

			s.wantSaved(token, "")
			s.sweep()
			s.now += fsm.Time(test.wait)

			s.sweep()
			if s.drop(token) {
				t.Error("drop found a session that was already dropped")
			}

			if test.gone {
				s.saveNew(token, s.now+5, "another")
				s.wantSaved(token, "another")
				return
			}

			s.wantCode(s.save(token, s.now+fsm.Time(day), "two"), fsm.Conflict)
			s.wantSaved(token, "")
			s.drain()
			if keys := s.keysByPrefix(); len(keys) != 0 {
				t.Errorf("remaining keys = %v, want none", keys)
			}
		})
	}
}

func TestTombstonesContainNoSessionData(t *testing.T) {
	s := newShard(t)
	token := s.secret()
	s.saveNew(token, s.now+1000, "secret")

	s.drop(token)
	if n := s.savedSize(token); n > 10 {
		t.Errorf("%d bytes are stored for a dropped session", n)
	}
}

func TestDropReportsUnknownOrExpiredSessionAsNotFound(t *testing.T) {
	s := newShard(t)
	token := s.secret()
	if s.drop(token) {
		t.Error("drop found an unknown session")
	}

	s.saveNew(token, s.now+1000, "one")
	s.now += 1000
	if s.drop(token) {
		t.Error("drop found an expired session")
	}

	s.wantCode(s.save(token, s.now+1000, "two"), fsm.Conflict)
}

func TestScanSavedReturnsAllLiveSessionsOnce(t *testing.T) {
	s := newShard(t)
	var want []Hash
	for i := range 10 {
		token := s.secret()
		s.saveNew(token, s.now+1000+fsm.Time(i%3), fmt.Sprint(i))

		switch i % 3 {
		case 1:
			s.drop(token)
		case 2:
			want = append(want, token)
		}
	}

	s.now += 1001
	for limit := uint32(1); limit < 12; limit++ {
		var got []Hash
		req := &ScanSavedRequest{Limit: limit}
		for {
			page := must[SavedList](s, s.query(OpScanSaved, req))
			if len(page.List) > int(limit) {
				t.Fatalf("a page has %d sessions, want at most %d", len(page.List), limit)
			}

			for _, x := range page.List {
				got = append(got, x.Token)
			}

			if !page.More {
				break
			}
			req.After = page.Next
		}

		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("pages of %d: got %x, want %x", limit, got, want)
		}
	}
}

func TestPagesAreLimitedInBytes(t *testing.T) {
	s := newShard(t)
	const sessionBytes, n = MaxSaved, 3 * maxPageBytes / MaxSaved
	for range n {
		s.saveNew(s.secret(), s.now+1000, string(make([]byte, sessionBytes)))
	}

	req := &ScanSavedRequest{Limit: MaxScan}
	page := must[SavedList](s, s.query(OpScanSaved, req))
	if size := sessionBytes * len(page.List); !page.More || size <= maxPageBytes || size > maxPageBytes+2*sessionBytes {
		t.Errorf("the first page has %d of %d saved sessions, more: %v", len(page.List), n, page.More)
	}

	for i := range 300 {
		s.create(fmt.Sprint(i), func(req *CreateRequest) { req.Profile = make([]byte, MaxProfile) })
	}

	r := must[InfoPage](s, s.query(OpScan, &ScanRequest{Limit: MaxScan}))
	if size := MaxProfile * len(r.List); !r.More || size <= maxPageBytes || size > maxPageBytes+2*MaxProfile {
		t.Errorf("the first page has %d of 300 sessions, more: %v", len(r.List), r.More)
	}

	rest := must[InfoPage](s, s.query(OpScan, &ScanRequest{After: r.Next, Limit: MaxScan}))
	if n := len(r.List) + len(rest.List); n != 300 || rest.More {
		t.Errorf("%d sessions on both pages, more: %v", n, rest.More)
	}
}
