package sessions

import (
	"bytes"
	"encoding/binary"
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// failer is the common part of *testing.T and *rapid.T.
type failer interface {
	Helper()
	Fatalf(format string, args ...any)
}

// shard applies the same log to two machines. The first stays open, caches rows and flushes only on request. The second is reopened
// for each entry, caches almost nothing and flushes after each entry. If the data type keeps state that it does not persist, their
// outcomes, events, results or stores diverge.
type shard struct {
	t                          failer
	reg, uncachedReg           *fsm.Registry        // registries of the first and the second machine
	cachedStore, uncachedStore *fsmtest.MemoryStore // their stores
	machine                    *fsm.Machine
	index                      uint64
	now                        fsm.Time
	secrets                    uint64       // number of secrets generated so far
	events                     []Event      // events of the last entry
	hasEnded                   map[Key]bool // sessions for which an EventEnded was emitted
}

const epoch fsm.Time = 1_700_000_000_123

const (
	second fsm.Millis = 1000
	minute            = 60 * second
	hour              = 60 * minute
	day               = 24 * hour
)

func newShard(t failer) *shard {
	t.Helper()
	reg, err := fsm.New(Type())
	if err != nil {
		t.Fatalf("registry: %v", err)
	}

	s := &shard{
		t: t, reg: reg, uncachedReg: reg.WithBudget(fsm.Budget{Memory: 1}), cachedStore: fsmtest.NewMemoryStore(), uncachedStore: fsmtest.NewMemoryStore(), now: epoch,
		hasEnded: make(map[Key]bool),
	}

	s.machine = s.open(s.reg, s.cachedStore)
	return s
}

func (s *shard) open(reg *fsm.Registry, store *fsmtest.MemoryStore) *fsm.Machine {
	m, err := fsm.Open(reg, store)
	if err != nil {
		s.t.Fatalf("open: %v", err)
	}
	return m
}

func (s *shard) apply(m *fsm.Machine, log []fsm.LogEntry) fsm.Outcome {
	s.t.Helper()
	outs, err := m.Apply(log)
	if err != nil {
		s.t.Fatalf("apply: %v", err)
	}
	return outs[0]
}

func (s *shard) flush(m *fsm.Machine) {
	s.t.Helper()
	if err := m.Flush(); err != nil {
		s.t.Fatalf("flush: %v", err)
	}
}

// applyEntry applies e at s.now to both machines, checks that their outcomes match, and records the events.
func (s *shard) applyEntry(e fsm.Entry) fsm.Outcome {
	s.t.Helper()
	s.index++
	e.Time = s.now
	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep {
		e.Level = fsm.Level
	}

	log := []fsm.LogEntry{{Index: s.index, Term: 1, Data: e.Append(nil)}}
	out := s.apply(s.machine, log)
	other := s.open(s.uncachedReg, s.uncachedStore)
	again := s.apply(other, log)
	s.flush(other)

	clear(log[0].Data) // the log's memory is reused, so the machine must copy what it keeps
	if !reflect.DeepEqual(out, again) {
		s.t.Fatalf("entry %d at %d: the outcomes differ\n%+v\n%+v", s.index, s.now, out, again)
	}

	s.events = nil
	for _, body := range out.Events {
		e, err := DecodeEvent(body.Body)
		if err != nil || body.Type != TypeID {
			s.t.Fatalf("event %x of type %d: %v", body.Body, body.Type, err)
		}
		if s.hasEnded[e.Session] {
			s.t.Fatalf("event %+v of a session that has ended", e)
		}

		s.hasEnded[e.Session] = e.Kind == EventEnded
		e.Profile = "" // profiles are covered by the tests of the RPC service
		s.events = append(s.events, e)
	}

	return out
}

// sync flushes the first machine and compares the two stores.
func (s *shard) sync() {
	s.t.Helper()
	s.flush(s.machine)
	if !s.cachedStore.Equal(s.uncachedStore) {
		s.t.Fatalf("entry %d at %d: the stores differ\n%x\n%x", s.index, s.now, s.cachedStore.Keys, s.uncachedStore.Keys)
	}
}

type encoder interface{ Append(dst []byte) []byte }

type decoder interface{ Decode(b []byte) error }

func call(op uint8, e encoder) fsm.Call { return fsm.Call{Type: TypeID, Op: op, Body: e.Append(nil)} }

func (s *shard) do(op uint8, req encoder) fsm.Result {
	s.t.Helper()
	return s.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: []fsm.Call{call(op, req)}}}}).Frames[0].Results[0]
}

// query runs a query at s.now, after advancing shard time to it.
func (s *shard) query(op uint8, req encoder) fsm.Result {
	s.t.Helper()
	if s.machine.Applied().Time != s.now {
		events := s.events
		s.applyEntry(fsm.Entry{Kind: fsm.NoopEntry})
		s.events = events
	}

	calls := []fsm.Call{call(op, req)}
	want, position, err := s.reg.Query(s.uncachedStore.View(), calls)
	if err != nil {
		s.t.Fatalf("query: %v", err)
	}
	if !s.reg.AllPointQueries(calls) {
		return want[0]
	}

	for range 2 { // first from the store, then from memory
		got, at, err := s.machine.Query(calls)
		if err != nil || !reflect.DeepEqual(got, want) || at.Index != position.Index {
			s.t.Fatalf("query %d at %d: the machine returns %v, %v; the store %v", op, s.now, got, err, want)
		}
	}
	return want[0]
}

// must decodes the result of a successful operation.
func must[T any, P interface {
	*T
	decoder
}](s *shard, r fsm.Result) T {
	s.t.Helper()
	if r.Code != fsm.OK {
		s.t.Fatalf("rejected: %v %s", r.Code, r.Body)
	}

	var v T
	if err := P(&v).Decode(r.Body); err != nil {
		s.t.Fatalf("decode result: %v", err)
	}
	return v
}

// wantCode fails the test unless the result has the given code.
func (s *shard) wantCode(r fsm.Result, code fsm.Code) {
	s.t.Helper()
	if r.Code != code {
		s.t.Fatalf("got %v %q, want %v", r.Code, r.Body, code)
	}
}

func (s *shard) sweep() { s.t.Helper(); s.applyEntry(fsm.Entry{Kind: fsm.Sweep}) }

// check verifies that both stores match and satisfy the data type's invariants.
func (s *shard) check() {
	s.t.Helper()
	s.sync()
	if err := Type().Check(s.cachedStore.View(), s.now); err != nil {
		s.t.Fatalf("check: %v", err)
	}
}

// drain advances the time by days and sweeps until the expiry index is empty.
func (s *shard) drain() {
	s.t.Helper()
	for i := 0; s.machine.NextExpiry() != 0; i++ {
		if i > 1000 {
			s.t.Fatalf("rows still expire at %d", s.machine.NextExpiry())
		}
		if next := s.machine.NextExpiry(); next > s.now {
			s.now = next + maxSweepDelay
		}
		s.sweep()
	}

	s.check()
}

// checkExpiryIndex verifies that each row that expires has an entry in the expiry index at or before its expiry.
func (s *shard) checkExpiryIndex() {
	s.t.Helper()
	s.sync()

	const header = len("\x00x") + 6 // followed by type and key
	due := make(map[string]fsm.Time)
	for k := range s.cachedStore.Keys {
		if k[:2] != "\x00x" {
			continue
		}

		var at fsm.Time
		for _, b := range []byte(k[2:header]) {
			at = at<<8 | fsm.Time(b)
		}

		if before, ok := due[k[header:]]; !ok || at < before {
			due[k[header:]] = at
		}
	}

	for k, v := range s.cachedStore.Keys {
		if k[0] != TypeID {
			continue
		}

		var end fsm.Time
		switch k[1] {
		case prefixSession:
			r, err := decodeRow(v)
			if err != nil {
				s.t.Fatalf("%v", err)
			}
			end = r.(*row).expiry()
		case prefixEnded:
			e, err := decodeEnded(v)
			if err != nil {
				s.t.Fatalf("%v", err)
			}
			end = e.endedAt + historyRetention
		case prefixSaved:
			r, err := decodeSaved(v)
			if err != nil {
				s.t.Fatalf("%v", err)
			}
			end = max(r.(*saved).until, 0)
		default:
			continue
		}

		// A row that had already expired when it was stored is due at once. All others are due within a day.
		if at, ok := due[k]; !ok || at > min(max(end, s.now), s.now+maxSweepDelay) {
			s.t.Fatalf("row %x expires at %d, but its first entry in the expiry index is at %d (found: %v)", k, end, at, ok)
		}
	}
}

// keysByPrefix returns the number of the type's stored keys for each prefix.
func (s *shard) keysByPrefix() map[byte]int {
	s.t.Helper()
	s.sync()

	n := make(map[byte]int)
	for k := range s.cachedStore.Keys {
		if k[0] == TypeID {
			n[k[1]]++
		}
	}
	return n
}

// row returns the stored encoding of a session.
func (s *shard) row(l *client) []byte {
	s.t.Helper()
	s.sync()
	return s.cachedStore.Keys[string(append([]byte{TypeID}, l.storageKey(prefixSession)...))]
}

// secret returns the hash of a new secret.
func (s *shard) secret() (h Hash) {
	s.secrets++
	binary.BigEndian.PutUint64(h[:], s.secrets)
	return h
}

// client is what a client knows about its session: the key, the token hashes and the expiries.
type client struct {
	Key
	access, refresh, family Hash
	until, refreshUntil     fsm.Time
}

// keyOf returns the key of a test user.
func keyOf(name string) UserKey { return NewUserKey(7, name) }

// request returns a request for a web session with a one-day lifetime and a 30-minute idle timeout. If change is not nil, it is applied
// to the request.
func (s *shard) request(user string, change func(*CreateRequest)) *CreateRequest {
	req := &CreateRequest{User: keyOf(user), Kind: Web, IdleTimeout: 30 * minute, AccessTTL: day, Profile: []byte("sealed " + user)}
	req.Access, req.Family, req.Refresh = s.secret(), s.secret(), s.secret()
	if change != nil {
		change(req)
	}

	if req.RefreshTTL == 0 {
		req.Family = Hash{}
		req.Refresh = Hash{}
	}
	return req
}

// withRefreshTokens requests a session of one hour without an idle timeout, with refresh tokens for 30 days.
func withRefreshTokens(req *CreateRequest) {
	req.IdleTimeout, req.AccessTTL, req.RefreshTTL = 0, hour, 30*day
}

func (s *shard) create(user string, change func(*CreateRequest)) *client {
	s.t.Helper()
	req := s.request(user, change)
	r := must[CreateResult](s, s.do(OpCreate, req))
	return &client{r.Session, req.Access, req.Refresh, req.Family, r.Until, r.RefreshUntil}
}

func (s *shard) validate(k Key, token Hash) Info {
	s.t.Helper()
	i := must[Info](s, s.query(OpValidate, &ValidateRequest{Session: k, Token: token}))
	if i.Verdict == Valid && s.hasEnded[k] {
		s.t.Fatalf("session %x is still valid after its EventEnded", k.Append(nil))
	}
	return i
}

// wantVerdict fails the test unless the token gets the verdict.
func (s *shard) wantVerdict(l *client, token Hash, want Verdict) {
	s.t.Helper()
	if i := s.validate(l.Key, token); i.Verdict != want {
		s.t.Fatalf("verdict %d at %d, want %d: %+v", i.Verdict, s.now, want, i)
	}
}

// wantEnded fails the test unless validating the access token reports that the session ended for the given reason.
func (s *shard) wantEnded(l *client, reason Reason) {
	s.t.Helper()
	if i := s.validate(l.Key, l.access); i.Verdict != Ended || i.Reason != reason {
		s.t.Fatalf("got verdict %d, reason %v; want Ended, reason %v", i.Verdict, i.Reason, reason)
	}
}

func (s *shard) touch(at fsm.Time, logins ...*client) uint32 {
	s.t.Helper()
	req := &TouchRequest{}
	for _, l := range logins {
		req.Uses = append(req.Uses, Use{l.Key, at})
	}
	return must[Count](s, s.do(OpTouch, req)).N
}

// refresh uses a refresh token. If that succeeds, the new tokens are stored in l.
func (s *shard) refresh(l *client, token Hash) RefreshResult {
	s.t.Helper()
	req := &RefreshRequest{Session: l.Key, Family: l.family, Token: token, Access: s.secret(), NextRefresh: s.secret()}

	r := must[RefreshResult](s, s.do(OpRefresh, req))
	if r.Verdict == Valid {
		l.access = req.Access
		l.refresh = req.NextRefresh
		l.until = r.Until
	}
	return r
}

func (s *shard) rotate(l *client, token Hash, proved bool) Verdict {
	s.t.Helper()
	req := &RotateRequest{Session: l.Key, Token: token, Access: s.secret(), StepUpDone: proved}

	r := must[RefreshResult](s, s.do(OpRotate, req))
	if r.Verdict == Valid {
		l.access = req.Access
	}
	return r.Verdict
}

// reissue asks for new tokens in place of those issued by a command at the given time.
func (s *shard) reissue(l *client, at fsm.Time, access, refresh Hash) fsm.Result {
	s.t.Helper()
	return s.do(OpReissue, &ReissueRequest{l.Key, at, access, refresh})
}

func (s *shard) revoke(reason Reason, logins ...*client) uint32 {
	s.t.Helper()
	req := &RevokeRequest{Reason: reason}
	for _, l := range logins {
		req.Sessions = append(req.Sessions, l.Key)
	}
	return must[Count](s, s.do(OpRevoke, req)).N
}

func (s *shard) get(k Key) Info { s.t.Helper(); return must[Info](s, s.query(OpGet, &GetRequest{k})) }

func (s *shard) list(user string) []Info {
	s.t.Helper()
	return must[InfoPage](s, s.query(OpList, &ListRequest{keyOf(user)})).List
}

func (s *shard) history(user string) []Info {
	s.t.Helper()
	return must[InfoPage](s, s.query(OpHistory, &ListRequest{keyOf(user)})).List
}

func (s *shard) counts() Counts {
	s.t.Helper()
	return must[Counts](s, s.query(OpCounts, &CountsRequest{}))
}

// wantSessions fails the test unless the user has exactly these sessions.
func (s *shard) wantSessions(user string, logins ...*client) {
	s.t.Helper()
	var want, got []Key
	for _, l := range logins {
		want = append(want, l.Key)
	}

	for _, i := range s.list(user) {
		got = append(got, i.Session)
	}

	if !reflect.DeepEqual(got, want) {
		s.t.Fatalf("%s has sessions %d, want %d", user, got, want)
	}
}

// wantEvents fails the test unless the last entry emitted exactly these events.
func (s *shard) wantEvents(want ...Event) {
	s.t.Helper()
	if !reflect.DeepEqual(s.events, want) {
		s.t.Fatalf("events %+v, want %+v", s.events, want)
	}
}

// Changing the response of a query must not change the machine's state.
func TestQueryResultsAreCopies(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	req := call(OpValidate, &ValidateRequest{Session: l.Key, Token: l.access})
	first, _, err := s.machine.Query([]fsm.Call{req})
	if err != nil {
		t.Fatal(err)
	}

	whole := bytes.Clone(first[0].Body)
	clear(first[0].Body)
	if again, _, err := s.machine.Query([]fsm.Call{req}); err != nil || !bytes.Equal(again[0].Body, whole) {
		t.Errorf("after the first response was changed: got %x, %v; want %x", again[0].Body, err, whole)
	}

	s.check()
}
