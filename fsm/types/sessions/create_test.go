package sessions

import (
	"errors"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

func TestCreateStoresRequestFields(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) {
		withRefreshTokens(req)
		req.Kind = Mobile
		req.Login = 5
		req.Device = 9
		req.Attributes = []byte("attributes")
	})

	s.wantEvents(Event{Kind: EventCreated, Session: l.Key})
	if l.User != keyOf("ada") || l.until != s.now+fsm.Time(hour) || l.refreshUntil != s.now+fsm.Time(30*day) {
		t.Errorf("create = %+v, want the requested user and expiries", l)
	}

	i := s.get(l.Key)
	if i.Verdict != Valid || i.Kind != Mobile || i.Login != 5 || string(i.Profile) != "sealed ada" || i.Created != s.now ||
		i.LastSeen != s.now || i.Until != l.until || i.RefreshUntil != l.refreshUntil || i.Flagged || i.StepUp {
		t.Errorf("get = %+v, want the fields of the create request", i)
	}

	if i.Version != 1 || string(i.Attributes) != "attributes" {
		t.Errorf("got attributes %q at version %d, want the initial attributes at version 1", i.Attributes, i.Version)
	}

	s.check()
}

func TestSessionsOfOneEntryHaveAscendingNumbers(t *testing.T) {
	s := newShard(t)
	var calls []fsm.Call
	for range 3 {
		calls = append(calls, call(OpCreate, s.request("ada", nil)))
	}

	out := s.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: calls[:2]}, {Calls: calls[2:]}}})
	last := uint64(0)
	for _, f := range out.Frames {
		for _, r := range f.Results {
			if n := must[CreateResult](s, r).Session.Number; n <= last {
				t.Errorf("got session number %d after %d, want increasing numbers", n, last)
			} else {
				last = n
			}
		}
	}

	if n := len(s.list("ada")); n != 3 {
		t.Errorf("%d sessions, want 3", n)
	}

	s.check()
}

// withLimits sets the device and the limits of a new session.
func withLimits(device uint64, sessions, devices uint32, evict bool) func(*CreateRequest) {
	return func(req *CreateRequest) {
		req.Device = device
		req.MaxSessions = sessions
		req.MaxDevices = devices
		req.Evict = evict
	}
}

func TestCreateEvictsSessionsOverLimit(t *testing.T) {
	tests := map[string]struct {
		have              []uint64 // devices of the existing sessions, oldest first
		device            uint64
		sessions, devices uint32
		leave             []int // indexes of the sessions that must be evicted
	}{
		"no limit":                          {[]uint64{1, 2, 3}, 4, 0, 0, nil},
		"room for one":                      {[]uint64{1, 2}, 3, 3, 0, nil},
		"one too many":                      {[]uint64{1, 2, 3}, 4, 3, 0, []int{0}},
		"a lower limit than before":         {[]uint64{1, 2, 3, 4}, 5, 2, 0, []int{0, 1, 2}},
		"only one":                          {[]uint64{1, 1}, 1, 1, 0, []int{0, 1}},
		"one more device":                   {[]uint64{1, 2}, 3, 0, 3, nil},
		"one device too many":               {[]uint64{1, 2, 1}, 3, 0, 2, []int{0, 2}},
		"a known device adds none":          {[]uint64{1, 2, 1}, 2, 0, 2, nil},
		"only this device":                  {[]uint64{1, 2, 3, 2}, 2, 0, 1, []int{0, 2}},
		"unknown devices do not count":      {[]uint64{0, 0, 1}, 2, 0, 2, nil},
		"on an unknown device":              {[]uint64{1, 2}, 0, 0, 2, nil},
		"on an unknown device, lower limit": {[]uint64{1, 2, 3}, 0, 0, 2, []int{0}},
		"both limits, by one device":        {[]uint64{1, 2, 1}, 3, 3, 2, []int{0, 2}},
		"both limits, and one more":         {[]uint64{1, 2, 2, 2}, 3, 3, 2, []int{0, 1}},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			var existing []*client
			for _, device := range test.have {
				existing = append(existing, s.create("ada", withLimits(device, 0, 0, false)))
			}
			isEvicted := make(map[*client]bool)
			for _, i := range test.leave {
				isEvicted[existing[i]] = true
			}
			other := s.create("bob", withLimits(test.device, 1, 1, true))

			r := s.do(OpCreate, s.request("ada", withLimits(test.device, test.sessions, test.devices, false)))
			if len(test.leave) > 0 {
				s.wantCode(r, fsm.Exhausted)
				s.wantEvents()
				s.wantSessions("ada", existing...)
				req := s.request("ada", withLimits(test.device, test.sessions, test.devices, true))
				r = s.do(OpCreate, req)
			}
			created := must[CreateResult](s, r)
			if int(created.Evicted) != len(test.leave) {
				t.Errorf("%d sessions were evicted, want %d", created.Evicted, len(test.leave))
			}
			var survivors []*client
			for _, l := range existing {
				if isEvicted[l] {
					s.wantEnded(l, Evicted)
				} else {
					survivors = append(survivors, l)
				}
			}
			s.wantSessions("ada", append(survivors, &client{Key: created.Session})...)
			s.wantSessions("bob", other)
			s.check()
		})
	}
}

// Expired sessions do not count toward the limit, even if they have not been swept yet.
func TestCreateEndsExpiredSessionsBeforeEvicting(t *testing.T) {
	for _, evict := range []bool{false, true} {
		t.Run(fmt.Sprintf("evict=%v", evict), func(t *testing.T) {
			s := newShard(t)
			oldest := s.create("ada", nil)
			idle := s.create("ada", func(req *CreateRequest) { req.IdleTimeout = minute })
			short := s.create("ada", func(req *CreateRequest) { req.IdleTimeout, req.AccessTTL = 0, minute })
			s.now += fsm.Time(minute)
			req := s.request("ada", withLimits(0, 3, 0, evict))

			r := must[CreateResult](s, s.do(OpCreate, req))
			if r.Evicted != 0 {
				t.Errorf("%d sessions were evicted, want 0", r.Evicted)
			}

			s.wantEvents(Event{Kind: EventEnded, Session: idle.Key, Reason: Idle},
				Event{Kind: EventEnded, Session: short.Key, Reason: Expired}, Event{Kind: EventCreated, Session: r.Session})
			s.wantSessions("ada", oldest, &client{Key: r.Session})
			s.sweep()
			s.wantEvents()
			s.check()
		})
	}
}

func TestUserHasAtMostMaxSessions(t *testing.T) {
	s := newShard(t)
	var calls []fsm.Call
	for range MaxSessions {
		calls = append(calls, call(OpCreate, s.request("ada", func(req *CreateRequest) { req.MaxSessions = MaxSessions + 5 })))
	}

	for len(calls) > 0 {
		n := min(len(calls), fsm.MaxOps)
		s.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: calls[:n]}}})
		calls = calls[n:]
	}

	for _, sessions := range []uint32{0, MaxSessions, MaxSessions + 5} {
		s.wantCode(s.do(OpCreate, s.request("ada", func(req *CreateRequest) { req.MaxSessions = sessions })), fsm.Exhausted)
	}

	s.create("ada", func(req *CreateRequest) { req.Evict = true })
	if n := len(s.list("ada")); n != MaxSessions {
		t.Errorf("%d sessions, want %d", n, MaxSessions)
	}

	s.check()
}

func TestInvalidCreateRequestsAreNotDecoded(t *testing.T) {
	tests := map[string]func(*CreateRequest){
		"no kind":         func(req *CreateRequest) { req.Kind = 0 },
		"unknown kind":    func(req *CreateRequest) { req.Kind = numKinds + 1 },
		"no life":         func(req *CreateRequest) { req.AccessTTL = 0 },
		"long life":       func(req *CreateRequest) { req.AccessTTL = MaxLife + 1 },
		"long idleness":   func(req *CreateRequest) { req.IdleTimeout = MaxLife + 1 },
		"long refresh":    func(req *CreateRequest) { req.RefreshTTL = MaxLife + 1 },
		"much profile":    func(req *CreateRequest) { req.Profile = make([]byte, MaxProfile+1) },
		"many attributes": func(req *CreateRequest) { req.Attributes = make([]byte, MaxAttributes+1) },
	}

	for name, change := range tests {
		req := newShard(t).request("ada", change)
		if err := new(CreateRequest).Decode(req.Append(nil)); !errors.Is(err, wire.ErrCorrupt) {
			t.Errorf("%s: got error %v, want ErrCorrupt", name, err)
		}
	}
}
