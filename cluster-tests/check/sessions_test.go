package check

import (
	"crypto/sha256"
	"encoding/binary"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	fsmsessions "github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// visits generates a session history for a few users, whose clients use any token that they have ever received.
type visits struct {
	*world
	rand    *rand.Rand
	known   []*visit
	devices map[string]string // by id of session
}

type visit struct {
	user, device    string
	key             fsmsessions.Key
	family          sessiontoken.Secret
	access, refresh []sessiontoken.Secret
	version         uint64
}

func (v *visits) secret() (s sessiontoken.Secret) {
	for i := range s {
		s[i] = byte(v.rand.Uint32())
	}
	return s
}

func (p *visit) id() (id sessiontoken.ID) {
	copy(id[:], p.key.Append(nil))
	return id
}

func (p *visit) token(kind sessiontoken.Kind, s sessiontoken.Secret) string {
	t := sessiontoken.Token{Kind: kind, Session: p.id(), Secret: s, Family: p.family}
	return t.String()
}

// do executes a command for a caller and decodes its result.
func (v *visits) do(in sessions.Op, op uint8, q interface{ Append([]byte) []byte }, r interface{ Decode([]byte) error }, response func() sessions.Answer) bool {
	v.t.Helper()
	o := v.begin("", "")
	o.Input = in
	f := v.frame(fsm.Call{Type: fsmsessions.TypeID, Op: op, Body: q.Append(nil)})
	out := v.entry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]
	o.Trace = trace(out.Index, out.Time)

	o.Trace.Seq = f.Seq
	if out.Results[0].Code != fsm.OK {
		o.Outcome, o.Error = history.Failed, out.Results[0].Code.String()
		v.ops = append(v.ops, o)
		return false
	}

	if err := r.Decode(out.Results[0].Body); err != nil {
		v.t.Fatal(err)
	}

	o.Output = response()
	v.ops = append(v.ops, o)
	return true
}

func (v *visits) ask(in sessions.Op, op uint8, q interface{ Append([]byte) []byte }, r interface{ Decode([]byte) error }, response func() sessions.Answer) {
	v.t.Helper()
	o := v.begin("", "")
	o.Input = in
	results, at, err := v.reg.Query(v.store.View(), []fsm.Call{{Type: fsmsessions.TypeID, Op: op, Body: q.Append(nil)}})
	if err == nil && results[0].Code != fsm.NotFound { // not found: r stays empty
		err = r.Decode(results[0].Body)
	}
	if err != nil {
		v.t.Fatal(err)
	}

	o.Trace = trace(at.Index, at.Time)
	o.Trace.Query = true
	o.Output = response()
	v.ops = append(v.ops, o)
}

var verdictTexts = map[fsmsessions.Verdict]string{
	fsmsessions.UnknownToken: "unknown", fsmsessions.Ended: "ended", fsmsessions.IdleTooLong: "idle", fsmsessions.TimeOver: "expired", fsmsessions.RotatedAway: "rotated",
	fsmsessions.StepUp: "step_up_required", fsmsessions.ReusedToken: "refresh_reuse",
}

// of returns a random element, usually the last.
func of[T any](r *rand.Rand, list []T) T {
	if r.IntN(3) > 0 {
		return list[len(list)-1]
	}
	return list[r.IntN(len(list))]
}

func (v *visits) login() {
	user := []string{"ann", "bob", "cid"}[v.rand.IntN(3)]
	p := &visit{user: user, device: []string{"", "phone", "tablet", "desk"}[v.rand.IntN(4)], family: v.secret()}
	p.key.User = fsmsessions.NewUserKey(routing.Slot(user), user)
	access := v.secret()
	refresh := v.secret()

	q := &fsmsessions.CreateRequest{
		User: p.key.User, Kind: fsmsessions.Web, Life: 60_000, Access: access.Hash(), Sessions: uint32(v.rand.IntN(4)), Devices: uint32(v.rand.IntN(3)),
		Device: hashOf(p.device), Login: uint64(v.rand.IntN(2)), Evict: v.rand.IntN(3) > 0,
	}

	if v.rand.IntN(2) == 0 {
		q.Idle = 15_000
	}
	if v.rand.IntN(2) == 0 {
		q.RefreshLife, q.Refresh, q.Family = 90_000, refresh.Hash(), p.family.Hash()
	}

	var r fsmsessions.CreateResult
	if v.do(sessions.Op{Kind: sessions.KindLogin, User: user}, fsmsessions.OpCreate, q, &r, func() sessions.Answer {
		p.key = r.Session
		v.devices[p.id().String()] = p.device
		out := sessions.Answer{Session: p.id().String(), Until: int64(r.Until), N: int(r.Evicted), Token: p.token(sessiontoken.Access, access)}
		if q.RefreshLife > 0 {
			out.Refresh = p.token(sessiontoken.Refresh, refresh)
			p.refresh = append(p.refresh, refresh)
		}
		return out
	}) {
		p.access = append(p.access, access)
		v.known = append(v.known[max(0, len(v.known)-8):], p)
	}
}

// hashOf returns what a shard knows of a device's name.
func hashOf(name string) uint64 {
	if name == "" {
		return 0
	}
	sum := sha256.Sum256([]byte(name))
	return binary.BigEndian.Uint64(sum[:])
}

func (v *visits) validate(p *visit) {
	s := of(v.rand, p.access)
	var i fsmsessions.Info
	in := sessions.Op{Kind: sessions.KindValidate, Session: p.id().String(), Token: p.token(sessiontoken.Access, s)}
	v.ask(in, fsmsessions.OpValidate, &fsmsessions.ValidateRequest{Session: p.key, Token: s.Hash(), Attributes: true}, &i, func() sessions.Answer {
		out := sessions.Answer{Valid: i.Verdict == fsmsessions.Valid, Reason: verdictTexts[i.Verdict], Ended: i.Reason.String()}
		if out.Valid {
			out.Session = in.Session
			out.Until = int64(i.Until)
			out.Version = uint32(i.Version)
		}
		return out
	})
}

// exchange refreshes or rotates a session.
func (v *visits) exchange(p *visit) {
	access := v.secret()
	next := v.secret()
	in := sessions.Op{Kind: sessions.KindRotate, Session: p.id().String()}
	op := uint8(fsmsessions.OpRotate)
	kind := sessiontoken.Access
	presented := of(v.rand, p.access)

	var q interface{ Append([]byte) []byte } = &fsmsessions.RotateRequest{Session: p.key, Token: presented.Hash(), Access: access.Hash(), Proved: v.rand.IntN(2) == 0}
	if len(p.refresh) > 0 && v.rand.IntN(4) > 0 {
		presented = of(v.rand, p.refresh)
		in.Kind = sessions.KindRefresh
		op = fsmsessions.OpRefresh
		kind = sessiontoken.Refresh
		q = &fsmsessions.RefreshRequest{Session: p.key, Family: p.family.Hash(), Token: presented.Hash(), Access: access.Hash(), Next: next.Hash()}
	}

	in.Token = p.token(kind, presented)
	var r fsmsessions.RefreshResult
	v.do(in, op, q, &r, func() sessions.Answer {
		if r.Verdict != fsmsessions.Valid {
			return sessions.Answer{Reason: verdictTexts[r.Verdict], Until: int64(r.Until)}
		}

		p.access = append(p.access, access)
		if kind == sessiontoken.Refresh {
			p.refresh = append(p.refresh, next)
		}
		return sessions.Answer{Session: in.Session, Until: int64(r.Until), Token: p.token(sessiontoken.Access, access)}
	})
}

func (v *visits) end(p *visit) {
	in := sessions.Op{Session: p.id().String()}
	var c fsmsessions.Count
	counted := func() sessions.Answer { return sessions.Answer{N: int(c.N)} }

	switch v.rand.IntN(4) {
	case 0:
		in.Kind = sessions.KindRevoke
		v.do(in, fsmsessions.OpRevoke, &fsmsessions.RevokeRequest{Reason: fsmsessions.Revoked, Sessions: []fsmsessions.Key{p.key}}, &c, counted)
	case 1:
		in.Kind = sessions.KindRevokeUser
		q := &fsmsessions.RevokeUserRequest{User: p.key.User, Reason: fsmsessions.Revoked, Except: p.key.Number, Login: uint64(v.rand.IntN(2))}
		v.do(in, fsmsessions.OpRevokeUser, q, &c, counted)
	case 2:
		if v.rand.IntN(2) == 0 {
			in.Kind = sessions.KindErase
			v.do(in, fsmsessions.OpPurgeUser, &fsmsessions.PurgeUserRequest{User: p.key.User}, &c, counted)
		}
	default:
		in.Kind = sessions.KindLogout
		s := of(v.rand, p.access)
		if len(p.refresh) > 0 && v.rand.IntN(2) == 0 {
			s = p.family
		}

		var r fsmsessions.LogoutResult
		q := &fsmsessions.LogoutRequest{Session: p.key, Token: s.Hash(), Scope: fsmsessions.Scope(v.rand.IntN(3))}
		v.do(in, fsmsessions.OpLogout, q, &r, func() sessions.Answer {
			out := sessions.Answer{N: int(r.Ended.N)}
			if r.Verdict == fsmsessions.UnknownToken || r.Verdict == fsmsessions.RotatedAway {
				out.Reason = verdictTexts[r.Verdict]
			}
			return out
		})
	}
}

// look reads a session, or all sessions that its user has or had.
func (v *visits) look(p *visit) {
	in := sessions.Op{User: p.user}
	if v.rand.IntN(2) == 0 {
		in.Kind, in.Session = sessions.KindGet, p.id().String()
		var i fsmsessions.Info
		v.ask(in, fsmsessions.OpGet, &fsmsessions.GetRequest{Session: p.key}, &i, func() sessions.Answer {
			if i.Verdict == 0 {
				return sessions.Answer{}
			}
			return sessions.Answer{
				Session: in.Session, Found: true, Ended: i.Reason.String(), Until: int64(i.Until), Version: uint32(i.Version), Device: p.device,
			}
		})
		return
	}

	op := uint8(fsmsessions.OpList)
	list := fsmsessions.Infos{}
	if in.Kind = sessions.KindList; v.rand.IntN(2) == 0 {
		in.Kind = sessions.KindHistory
		op = fsmsessions.OpHistory
	}

	v.ask(in, op, &fsmsessions.ListRequest{User: p.key.User}, &list, func() (out sessions.Answer) {
		for _, i := range list.List {
			id := (&visit{key: i.Session}).id().String()
			out.List, out.Devices = append(out.List, id), append(out.Devices, v.devices[id])
			if in.Kind == sessions.KindHistory {
				out.Ends = append(out.Ends, i.Reason.String())
			}
		}
		return out
	})
}

func (v *visits) change(p *visit) {
	in := sessions.Op{Kind: sessions.KindSet, Session: p.id().String()}
	var made fsmsessions.Version
	v.do(in, fsmsessions.OpSetAttributes, &fsmsessions.SetAttributesRequest{Session: p.key, Version: p.version, Sealed: []byte{1}}, &made, func() sessions.Answer {
		p.version = made.V
		return sessions.Answer{Session: in.Session, Version: uint32(made.V)}
	})
}

// aside executes commands that services send without a request of a client.
func (v *visits) aside(p *visit) {
	var q interface{ Append([]byte) []byte }
	op := uint8(fsmsessions.OpTouch)

	switch v.rand.IntN(4) {
	case 0:
		q = &fsmsessions.TouchRequest{Uses: []fsmsessions.Use{{Session: p.key, At: v.now - fsm.Time(v.rand.IntN(5000))}}}
	case 1:
		s := v.secret()
		op, q = fsmsessions.OpReissue, &fsmsessions.ReissueRequest{Session: p.key, At: v.now, Access: s.Hash()}
		p.access = append(p.access, s)
	case 2:
		op = fsmsessions.OpAmend
		q = &fsmsessions.AmendRequest{Session: p.key, Unflag: true}
	default:
		op, q = fsmsessions.OpMark, &fsmsessions.MarkRequest{Session: p.key, Signal: fsmsessions.Burst, Action: fsmsessions.RiskAction(1 + v.rand.IntN(3))}
	}

	v.entry(fsm.Entry{Frames: []fsm.Frame{{Calls: []fsm.Call{{Type: fsmsessions.TypeID, Op: op, Body: q.Append(nil)}}}}})
}

func (v *visits) framework() {
	in := sessions.Op{Token: string(rune('a' + v.rand.IntN(5)))}
	h := fsmsessions.Hash(sha256.Sum256([]byte(in.Token)))
	var d fsmsessions.Done

	switch v.rand.IntN(3) {
	case 0:
		in.Kind, in.Value = sessions.KindSave, time.Duration(v.now).String()
		q := &fsmsessions.SaveRequest{Token: h, Until: v.now + fsm.Time(v.rand.IntN(40_000)), Sealed: []byte(in.Value)}
		v.do(in, fsmsessions.OpSave, q, &d, func() sessions.Answer { return sessions.Answer{} })
	case 1:
		in.Kind = sessions.KindDrop
		v.do(in, fsmsessions.OpDrop, &fsmsessions.DropRequest{Token: h}, &d, func() sessions.Answer { return sessions.Answer{Found: d.Found} })
	default:
		in.Kind = sessions.KindFind
		var s fsmsessions.Saved
		v.ask(in, fsmsessions.OpFindSaved, &fsmsessions.DropRequest{Token: h}, &s, func() sessions.Answer {
			return sessions.Answer{Found: s.Found, Value: string(s.Sealed)}
		})
	}
}

func visited(t *testing.T, seed uint64, steps int) *visits {
	v := &visits{world: newWorld(t, fsmsessions.Type()), rand: rand.New(rand.NewPCG(seed, 1)), devices: make(map[string]string)}
	v.login()

	for range steps {
		if len(v.known) == 0 || v.rand.IntN(5) == 0 {
			v.login()
			continue
		}

		p := v.known[v.rand.IntN(len(v.known))]
		switch v.rand.IntN(12) {
		case 10, 11:
			v.look(p)
		case 0, 1, 2:
			v.validate(p)
		case 3, 4:
			v.exchange(p)
		case 5:
			v.end(p)
		case 6:
			v.change(p)
		case 7:
			v.aside(p)
		case 8:
			v.framework()
		default:
			v.now += fsm.Time(v.rand.IntN(8000))
			v.entry(fsm.Entry{Kind: fsm.Sweep})
		}
	}

	return v
}

// The model gives the same responses as the state machine, whichever tokens callers use, and has the same number of rows.
func TestTheModelOfSessionsReturnsWhatTheStateMachineDoes(t *testing.T) {
	for seed := range uint64(8) {
		v := visited(t, seed, 500)
		r := v.replay()
		if len(r.Violations) > 0 || r.Unclear > 0 || r.Checked < 150 || r.Queries < 80 {
			t.Fatalf("seed %d: %d checked, %d queries, %d unclear; %.3v", seed, r.Checked, r.Queries, r.Unclear, r.Violations[:min(3, len(r.Violations))])
		}

		it, err := v.store.View().Iter([]byte{fsmsessions.TypeID}, []byte{fsmsessions.TypeID + 1})
		if err != nil {
			t.Fatal(err)
		}

		rows := 0
		for it.Next() {
			rows++
		}

		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
		if rows != r.Rows[theShard][fsmsessions.TypeID] {
			t.Fatalf("seed %d: %d rows are stored, the model has %d", seed, rows, r.Rows[theShard][fsmsessions.TypeID])
		}
	}
}

// Every wrong response about sessions is found.
func TestAWrongResponseAboutSessionsIsFound(t *testing.T) {
	for _, test := range []struct {
		name, kind string // of operation
		breaks     func(o *sessions.Answer)
	}{
		{"whether a token is valid", sessions.KindValidate, func(o *sessions.Answer) { o.Valid = !o.Valid }},
		{"when a token expires", sessions.KindValidate, func(o *sessions.Answer) { o.Until++ }},
		{"the version of the attributes", sessions.KindSet, func(o *sessions.Answer) { o.Version++ }},
		{"how many sessions a revocation ended", sessions.KindRevoke, func(o *sessions.Answer) { o.N++ }},
		{"how many sessions a login ended", sessions.KindLogin, func(o *sessions.Answer) { o.N++ }},
		{"a token of another session", sessions.KindLogin, func(o *sessions.Answer) { o.Token = (&visit{}).token(sessiontoken.Access, sessiontoken.Secret{}) }},
		{"why a refresh was refused", sessions.KindRefresh, func(o *sessions.Answer) { o.Reason += "x" }},
		{"whether a saved session exists", sessions.KindFind, func(o *sessions.Answer) { o.Found = !o.Found }},
		{"whether a deleted session existed", sessions.KindDrop, func(o *sessions.Answer) { o.Found = !o.Found }},
		{"how many sessions a logout ended", sessions.KindLogout, func(o *sessions.Answer) { o.N++ }},
		{"how many sessions an erasure ended", sessions.KindErase, func(o *sessions.Answer) { o.N++ }},
		{"whether a session exists", sessions.KindGet, func(o *sessions.Answer) { o.Found = !o.Found }},
		{"why a session ended", sessions.KindGet, func(o *sessions.Answer) { o.Ended += "x" }},
		{"when a session ends", sessions.KindGet, func(o *sessions.Answer) { o.Until++ }},
		{"the device of a session", sessions.KindGet, func(o *sessions.Answer) { o.Device += "x" }},
		{"the sessions of a user", sessions.KindList, func(o *sessions.Answer) { o.List = append(o.List, "x") }},
		{"the devices of a user", sessions.KindList, func(o *sessions.Answer) { o.Devices = append(o.Devices, "x") }},
		{"the sessions in a history", sessions.KindHistory, func(o *sessions.Answer) { o.List = append(o.List, "x") }},
		{"the reasons in a history", sessions.KindHistory, func(o *sessions.Answer) { o.Ends = append(o.Ends, "x") }},
	} {
		t.Run(test.name, func(t *testing.T) {
			v := visited(t, 1, 600)
			for i := range v.ops {
				in := v.ops[i].Input.(sessions.Op)
				if out, ok := v.ops[i].Output.(sessions.Answer); ok && in.Kind == test.kind {
					test.breaks(&out)
					v.ops[i].Output = out
					finds(t, v.replay().Violations, KindResult)
					return
				}
			}

			t.Error("there is no such operation")
		})
	}
}

// Responses from an SDK's cache may be as old as the caller allows, but not older.
func TestCachedSessionsMayOnlyBeAsOldAsAllowed(t *testing.T) {
	for _, test := range []struct {
		name   string
		after  time.Duration // the end
		broken bool
	}{
		{"as old as allowed", 500 * time.Millisecond, false},
		{"older", 501 * time.Millisecond, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			v := &visits{world: newWorld(t, fsmsessions.Type()), rand: rand.New(rand.NewPCG(1, 1)), devices: make(map[string]string)}
			v.login()
			p := v.known[0]
			var c fsmsessions.Count
			in := sessions.Op{Kind: sessions.KindRevoke, Session: p.id().String()}
			v.do(in, fsmsessions.OpRevoke, &fsmsessions.RevokeRequest{Reason: fsmsessions.Revoked, Sessions: []fsmsessions.Key{p.key}}, &c, func() sessions.Answer {
				return sessions.Answer{N: int(c.N)}
			})

			o := v.begin("", "")
			o.Call = time.Duration(v.now)*time.Millisecond + test.after
			o.Return = o.Call
			o.Input = sessions.Op{Kind: sessions.KindValidate, Session: in.Session, Token: p.token(sessiontoken.Access, p.access[0]), Stale: 500 * time.Millisecond}
			o.Output = sessions.Answer{Valid: true, Session: in.Session}
			v.ops = append(v.ops, o)

			r := Replay(all.Types(), map[uint32][]Entry{theShard: Stamped(v.log, time.UnixMilli(0))}, v.ops)
			if r.Lent != 1 || (len(r.Violations) > 0) != test.broken {
				t.Errorf("%d cached responses were checked, want 1; violations: %v", r.Lent, r.Violations)
			}
			if test.broken {
				finds(t, r.Violations, KindLease)
			}
		})
	}
}
