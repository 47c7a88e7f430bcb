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

// sessionWorld generates a session history for a few users, whose clients present old tokens as well as current ones.
type sessionWorld struct {
	*world
	rand    *rand.Rand
	known   []*testSession
	devices map[string]string // device name by session ID
}

// testSession is a session with the secrets of all tokens that clients have received for it.
type testSession struct {
	user, device    string
	key             fsmsessions.Key
	family          sessiontoken.Secret
	access, refresh []sessiontoken.Secret
	version         uint64
}

func (w *sessionWorld) secret() (s sessiontoken.Secret) {
	for i := range s {
		s[i] = byte(w.rand.Uint32())
	}
	return s
}

func (sess *testSession) id() (id sessiontoken.ID) {
	copy(id[:], sess.key.Append(nil))
	return id
}

func (sess *testSession) token(kind sessiontoken.Kind, s sessiontoken.Secret) string {
	t := sessiontoken.Token{Kind: kind, Session: sess.id(), Secret: s, Family: sess.family}
	return t.String()
}

// do executes a command, decodes its result into resp, and records an operation whose output is built by response. It reports
// whether the command succeeded.
func (w *sessionWorld) do(in sessions.Op, op uint8, req interface{ Append([]byte) []byte }, resp interface{ Decode([]byte) error }, response func() sessions.Response) bool {
	w.t.Helper()
	recorded := w.begin("", "")
	recorded.Input = in
	f := w.frame(fsm.Call{Type: fsmsessions.TypeID, Op: op, Body: req.Append(nil)})
	out := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]
	recorded.Trace = trace(out.Index, out.Time)
	recorded.Trace.Seq = f.Seq

	if out.Results[0].Code != fsm.OK {
		recorded.Outcome, recorded.Error = history.Failed, out.Results[0].Code.String()
		w.ops = append(w.ops, recorded)
		return false
	}

	if err := resp.Decode(out.Results[0].Body); err != nil {
		w.t.Fatal(err)
	}

	recorded.Output = response()
	w.ops = append(w.ops, recorded)
	return true
}

// query runs a query, decodes its result into resp, and records an operation whose output is built by response.
func (w *sessionWorld) query(in sessions.Op, op uint8, req interface{ Append([]byte) []byte }, resp interface{ Decode([]byte) error }, response func() sessions.Response) {
	w.t.Helper()
	recorded := w.begin("", "")
	recorded.Input = in
	results, at, err := w.reg.Query(w.store.View(), []fsm.Call{{Type: fsmsessions.TypeID, Op: op, Body: req.Append(nil)}})
	if err == nil && results[0].Code != fsm.NotFound { // not found: resp stays empty
		err = resp.Decode(results[0].Body)
	}
	if err != nil {
		w.t.Fatal(err)
	}

	recorded.Trace = trace(at.Index, at.Time)
	recorded.Trace.Query = true
	recorded.Output = response()
	w.ops = append(w.ops, recorded)
}

var verdictTexts = map[fsmsessions.Verdict]string{
	fsmsessions.UnknownToken: "unknown", fsmsessions.Ended: "ended", fsmsessions.IdleExpired: "idle", fsmsessions.LifetimeExpired: "expired", fsmsessions.Superseded: "rotated",
	fsmsessions.StepUp: "step_up_required", fsmsessions.ReusedToken: "refresh_reuse",
}

// pickRecent returns a random element, usually the last.
func pickRecent[T any](r *rand.Rand, list []T) T {
	if r.IntN(3) > 0 {
		return list[len(list)-1]
	}
	return list[r.IntN(len(list))]
}

func (w *sessionWorld) login() {
	user := []string{"ann", "bob", "cid"}[w.rand.IntN(3)]
	sess := &testSession{user: user, device: []string{"", "phone", "tablet", "desk"}[w.rand.IntN(4)], family: w.secret()}
	sess.key.User = fsmsessions.NewUserKey(routing.Slot(user), user)
	access := w.secret()
	refresh := w.secret()

	req := &fsmsessions.CreateRequest{
		User: sess.key.User, Kind: fsmsessions.Web, AccessTTL: 60_000, Access: access.Hash(), MaxSessions: uint32(w.rand.IntN(4)), MaxDevices: uint32(w.rand.IntN(3)),
		Device: deviceHash(sess.device), Login: uint64(w.rand.IntN(2)), Evict: w.rand.IntN(3) > 0,
	}

	if w.rand.IntN(2) == 0 {
		req.IdleTimeout = 15_000
	}
	if w.rand.IntN(2) == 0 {
		req.RefreshTTL, req.Refresh, req.Family = 90_000, refresh.Hash(), sess.family.Hash()
	}

	var resp fsmsessions.CreateResult
	if w.do(sessions.Op{Kind: sessions.KindLogin, User: user}, fsmsessions.OpCreate, req, &resp, func() sessions.Response {
		sess.key = resp.Session
		w.devices[sess.id().String()] = sess.device
		out := sessions.Response{Session: sess.id().String(), Until: int64(resp.Until), EndedCount: int(resp.Evicted), Token: sess.token(sessiontoken.Access, access)}
		if req.RefreshTTL > 0 {
			out.Refresh = sess.token(sessiontoken.Refresh, refresh)
			sess.refresh = append(sess.refresh, refresh)
		}
		return out
	}) {
		sess.access = append(sess.access, access)
		w.known = append(w.known[max(0, len(w.known)-8):], sess)
	}
}

// deviceHash returns the hash that a shard stores for a device name.
func deviceHash(name string) uint64 {
	if name == "" {
		return 0
	}
	sum := sha256.Sum256([]byte(name))
	return binary.BigEndian.Uint64(sum[:])
}

func (w *sessionWorld) validate(sess *testSession) {
	s := pickRecent(w.rand, sess.access)
	var i fsmsessions.Info
	in := sessions.Op{Kind: sessions.KindValidate, Session: sess.id().String(), Token: sess.token(sessiontoken.Access, s)}
	w.query(in, fsmsessions.OpValidate, &fsmsessions.ValidateRequest{Session: sess.key, Token: s.Hash(), Attributes: true}, &i, func() sessions.Response {
		out := sessions.Response{Valid: i.Verdict == fsmsessions.Valid, Reason: verdictTexts[i.Verdict], EndReason: i.Reason.String()}
		if out.Valid {
			out.Session = in.Session
			out.Until = int64(i.Until)
			out.Version = uint32(i.Version)
		}
		return out
	})
}

// exchange refreshes or rotates a session.
func (w *sessionWorld) exchange(sess *testSession) {
	access := w.secret()
	next := w.secret()
	in := sessions.Op{Kind: sessions.KindRotate, Session: sess.id().String()}
	op := uint8(fsmsessions.OpRotate)
	kind := sessiontoken.Access
	presented := pickRecent(w.rand, sess.access)

	var req interface{ Append([]byte) []byte } = &fsmsessions.RotateRequest{Session: sess.key, Token: presented.Hash(), Access: access.Hash(), StepUpDone: w.rand.IntN(2) == 0}
	if len(sess.refresh) > 0 && w.rand.IntN(4) > 0 {
		presented = pickRecent(w.rand, sess.refresh)
		in.Kind = sessions.KindRefresh
		op = fsmsessions.OpRefresh
		kind = sessiontoken.Refresh
		req = &fsmsessions.RefreshRequest{Session: sess.key, Family: sess.family.Hash(), Token: presented.Hash(), Access: access.Hash(), NextRefresh: next.Hash()}
	}

	in.Token = sess.token(kind, presented)
	var resp fsmsessions.RefreshResult
	w.do(in, op, req, &resp, func() sessions.Response {
		if resp.Verdict != fsmsessions.Valid {
			return sessions.Response{Reason: verdictTexts[resp.Verdict], Until: int64(resp.Until)}
		}

		sess.access = append(sess.access, access)
		if kind == sessiontoken.Refresh {
			sess.refresh = append(sess.refresh, next)
		}
		return sessions.Response{Session: in.Session, Until: int64(resp.Until), Token: sess.token(sessiontoken.Access, access)}
	})
}

func (w *sessionWorld) revokeOrLogOut(sess *testSession) {
	in := sessions.Op{Session: sess.id().String()}
	var c fsmsessions.Count
	counted := func() sessions.Response { return sessions.Response{EndedCount: int(c.N)} }

	switch w.rand.IntN(4) {
	case 0:
		in.Kind = sessions.KindRevoke
		w.do(in, fsmsessions.OpRevoke, &fsmsessions.RevokeRequest{Reason: fsmsessions.Revoked, Sessions: []fsmsessions.Key{sess.key}}, &c, counted)
	case 1:
		in.Kind = sessions.KindRevokeUser
		req := &fsmsessions.RevokeUserRequest{User: sess.key.User, Reason: fsmsessions.Revoked, Except: sess.key.Number, Login: uint64(w.rand.IntN(2))}
		w.do(in, fsmsessions.OpRevokeUser, req, &c, counted)
	case 2:
		if w.rand.IntN(2) == 0 {
			in.Kind = sessions.KindErase
			w.do(in, fsmsessions.OpPurgeUser, &fsmsessions.PurgeUserRequest{User: sess.key.User}, &c, counted)
		}
	default:
		in.Kind = sessions.KindLogout
		s := pickRecent(w.rand, sess.access)
		if len(sess.refresh) > 0 && w.rand.IntN(2) == 0 {
			s = sess.family
		}

		var resp fsmsessions.LogoutResult
		req := &fsmsessions.LogoutRequest{Session: sess.key, Token: s.Hash(), Scope: fsmsessions.Scope(w.rand.IntN(3))}
		w.do(in, fsmsessions.OpLogout, req, &resp, func() sessions.Response {
			out := sessions.Response{EndedCount: int(resp.Ended.N)}
			if resp.Verdict == fsmsessions.UnknownToken || resp.Verdict == fsmsessions.Superseded {
				out.Reason = verdictTexts[resp.Verdict]
			}
			return out
		})
	}
}

// read reads a session, or lists either the current sessions or the session history of its user.
func (w *sessionWorld) read(sess *testSession) {
	in := sessions.Op{User: sess.user}
	if w.rand.IntN(2) == 0 {
		in.Kind, in.Session = sessions.KindGet, sess.id().String()
		var i fsmsessions.Info
		w.query(in, fsmsessions.OpGet, &fsmsessions.GetRequest{Session: sess.key}, &i, func() sessions.Response {
			if i.Verdict == 0 {
				return sessions.Response{}
			}
			return sessions.Response{
				Session: in.Session, Found: true, EndReason: i.Reason.String(), Until: int64(i.Until), Version: uint32(i.Version), Device: sess.device,
			}
		})
		return
	}

	op := uint8(fsmsessions.OpList)
	list := fsmsessions.InfoPage{}
	if in.Kind = sessions.KindList; w.rand.IntN(2) == 0 {
		in.Kind = sessions.KindHistory
		op = fsmsessions.OpHistory
	}

	w.query(in, op, &fsmsessions.ListRequest{User: sess.key.User}, &list, func() (out sessions.Response) {
		for _, i := range list.List {
			id := (&testSession{key: i.Session}).id().String()
			out.SessionIDs, out.Devices = append(out.SessionIDs, id), append(out.Devices, w.devices[id])
			if in.Kind == sessions.KindHistory {
				out.EndReasons = append(out.EndReasons, i.Reason.String())
			}
		}
		return out
	})
}

func (w *sessionWorld) setAttributes(sess *testSession) {
	in := sessions.Op{Kind: sessions.KindSet, Session: sess.id().String()}
	var made fsmsessions.Version
	w.do(in, fsmsessions.OpSetAttributes, &fsmsessions.SetAttributesRequest{Session: sess.key, Version: sess.version, Ciphertext: []byte{1}}, &made, func() sessions.Response {
		sess.version = made.V
		return sessions.Response{Session: in.Session, Version: uint32(made.V)}
	})
}

// internalCommand executes one of the commands that nodes issue on their own. It is not recorded in the history.
func (w *sessionWorld) internalCommand(sess *testSession) {
	var req interface{ Append([]byte) []byte }
	op := uint8(fsmsessions.OpTouch)

	switch w.rand.IntN(4) {
	case 0:
		req = &fsmsessions.TouchRequest{Uses: []fsmsessions.Use{{Session: sess.key, At: w.now - fsm.Time(w.rand.IntN(5000))}}}
	case 1:
		s := w.secret()
		op, req = fsmsessions.OpReissue, &fsmsessions.ReissueRequest{Session: sess.key, At: w.now, Access: s.Hash()}
		sess.access = append(sess.access, s)
	case 2:
		op = fsmsessions.OpAmend
		req = &fsmsessions.AmendRequest{Session: sess.key, Unflag: true}
	default:
		op, req = fsmsessions.OpMark, &fsmsessions.MarkRequest{Session: sess.key, Signal: fsmsessions.Burst, Action: fsmsessions.RiskAction(1 + w.rand.IntN(3))}
	}

	w.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: []fsm.Call{{Type: fsmsessions.TypeID, Op: op, Body: req.Append(nil)}}}}})
}

// savedSessionStep saves, deletes or finds a saved session, as a web framework's session store does.
func (w *sessionWorld) savedSessionStep() {
	in := sessions.Op{Token: string(rune('a' + w.rand.IntN(5)))}
	h := fsmsessions.Hash(sha256.Sum256([]byte(in.Token)))
	var d fsmsessions.FoundResult

	switch w.rand.IntN(3) {
	case 0:
		in.Kind, in.Value = sessions.KindSave, time.Duration(w.now).String()
		req := &fsmsessions.SaveRequest{Token: h, Until: w.now + fsm.Time(w.rand.IntN(40_000)), Ciphertext: []byte(in.Value)}
		w.do(in, fsmsessions.OpSave, req, &d, func() sessions.Response { return sessions.Response{} })
	case 1:
		in.Kind = sessions.KindDrop
		w.do(in, fsmsessions.OpDrop, &fsmsessions.DropRequest{Token: h}, &d, func() sessions.Response { return sessions.Response{Found: d.Found} })
	default:
		in.Kind = sessions.KindFind
		var s fsmsessions.Saved
		w.query(in, fsmsessions.OpFindSaved, &fsmsessions.DropRequest{Token: h}, &s, func() sessions.Response {
			return sessions.Response{Found: s.Found, Value: string(s.Ciphertext)}
		})
	}
}

// randomSessionWorld returns the log and history that result from the given number of random steps.
func randomSessionWorld(t *testing.T, seed uint64, steps int) *sessionWorld {
	w := &sessionWorld{world: newWorld(t, fsmsessions.Type()), rand: rand.New(rand.NewPCG(seed, 1)), devices: make(map[string]string)}
	w.login()

	for range steps {
		if len(w.known) == 0 || w.rand.IntN(5) == 0 {
			w.login()
			continue
		}

		sess := w.known[w.rand.IntN(len(w.known))]
		switch w.rand.IntN(12) {
		case 10, 11:
			w.read(sess)
		case 0, 1, 2:
			w.validate(sess)
		case 3, 4:
			w.exchange(sess)
		case 5:
			w.revokeOrLogOut(sess)
		case 6:
			w.setAttributes(sess)
		case 7:
			w.internalCommand(sess)
		case 8:
			w.savedSessionStep()
		default:
			w.now += fsm.Time(w.rand.IntN(8000))
			w.applyEntry(fsm.Entry{Kind: fsm.Sweep})
		}
	}

	return w
}

// The model gives the same responses as the state machine, whichever tokens clients use, and has the same number of rows.
func TestSessionModelMatchesStateMachine(t *testing.T) {
	for seed := range uint64(8) {
		w := randomSessionWorld(t, seed, 500)
		r := w.replay()
		if len(r.Violations) > 0 || r.Unverifiable > 0 || r.Checked < 150 || r.Queries < 80 {
			t.Fatalf("seed %d: %d checked, %d queries, %d unverifiable; %.3v", seed, r.Checked, r.Queries, r.Unverifiable, r.Violations[:min(3, len(r.Violations))])
		}

		it, err := w.store.View().Iter([]byte{fsmsessions.TypeID}, []byte{fsmsessions.TypeID + 1})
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
		if rows != r.Rows[testShard][fsmsessions.TypeID] {
			t.Fatalf("seed %d: %d rows are stored, the model has %d", seed, rows, r.Rows[testShard][fsmsessions.TypeID])
		}
	}
}

// Replay detects a wrong value in each field of a session response.
func TestReplayDetectsWrongSessionResponses(t *testing.T) {
	for _, test := range []struct {
		name, kind string // kind selects the operation to corrupt
		corrupt    func(o *sessions.Response)
	}{
		{"whether a token is valid", sessions.KindValidate, func(o *sessions.Response) { o.Valid = !o.Valid }},
		{"when a token expires", sessions.KindValidate, func(o *sessions.Response) { o.Until++ }},
		{"the version of the attributes", sessions.KindSet, func(o *sessions.Response) { o.Version++ }},
		{"how many sessions a revocation ended", sessions.KindRevoke, func(o *sessions.Response) { o.EndedCount++ }},
		{"how many sessions a login ended", sessions.KindLogin, func(o *sessions.Response) { o.EndedCount++ }},
		{"a token of another session", sessions.KindLogin, func(o *sessions.Response) {
			o.Token = (&testSession{}).token(sessiontoken.Access, sessiontoken.Secret{})
		}},
		{"why a refresh was rejected", sessions.KindRefresh, func(o *sessions.Response) { o.Reason += "x" }},
		{"whether a saved session exists", sessions.KindFind, func(o *sessions.Response) { o.Found = !o.Found }},
		{"whether a deleted session existed", sessions.KindDrop, func(o *sessions.Response) { o.Found = !o.Found }},
		{"how many sessions a logout ended", sessions.KindLogout, func(o *sessions.Response) { o.EndedCount++ }},
		{"how many sessions an erasure ended", sessions.KindErase, func(o *sessions.Response) { o.EndedCount++ }},
		{"whether a session exists", sessions.KindGet, func(o *sessions.Response) { o.Found = !o.Found }},
		{"why a session ended", sessions.KindGet, func(o *sessions.Response) { o.EndReason += "x" }},
		{"when a session ends", sessions.KindGet, func(o *sessions.Response) { o.Until++ }},
		{"the device of a session", sessions.KindGet, func(o *sessions.Response) { o.Device += "x" }},
		{"the sessions of a user", sessions.KindList, func(o *sessions.Response) { o.SessionIDs = append(o.SessionIDs, "x") }},
		{"the devices of a user", sessions.KindList, func(o *sessions.Response) { o.Devices = append(o.Devices, "x") }},
		{"the sessions in a history", sessions.KindHistory, func(o *sessions.Response) { o.SessionIDs = append(o.SessionIDs, "x") }},
		{"the reasons in a history", sessions.KindHistory, func(o *sessions.Response) { o.EndReasons = append(o.EndReasons, "x") }},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := randomSessionWorld(t, 1, 600)
			for i := range w.ops {
				in := w.ops[i].Input.(sessions.Op)
				if out, ok := w.ops[i].Output.(sessions.Response); ok && in.Kind == test.kind {
					test.corrupt(&out)
					w.ops[i].Output = out
					requireViolations(t, w.replay().Violations, KindResult)
					return
				}
			}

			t.Error("the generated history has no successful operation of this kind")
		})
	}
}

// Responses from an SDK's cache may be stale by up to the client's MaxStale, but no more.
func TestReplayEnforcesMaxStaleForCachedSessions(t *testing.T) {
	for _, test := range []struct {
		name          string
		after         time.Duration // time from the revocation to the validation
		wantViolation bool
	}{
		{"as old as allowed", 500 * time.Millisecond, false},
		{"older", 501 * time.Millisecond, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := &sessionWorld{world: newWorld(t, fsmsessions.Type()), rand: rand.New(rand.NewPCG(1, 1)), devices: make(map[string]string)}
			w.login()
			sess := w.known[0]
			var c fsmsessions.Count
			in := sessions.Op{Kind: sessions.KindRevoke, Session: sess.id().String()}
			w.do(in, fsmsessions.OpRevoke, &fsmsessions.RevokeRequest{Reason: fsmsessions.Revoked, Sessions: []fsmsessions.Key{sess.key}}, &c, func() sessions.Response {
				return sessions.Response{EndedCount: int(c.N)}
			})

			o := w.begin("", "")
			o.Call = time.Duration(w.now)*time.Millisecond + test.after
			o.Return = o.Call
			o.Input = sessions.Op{Kind: sessions.KindValidate, Session: in.Session, Token: sess.token(sessiontoken.Access, sess.access[0]), MaxStale: 500 * time.Millisecond}
			o.Output = sessions.Response{Valid: true, Session: in.Session}
			w.ops = append(w.ops, o)

			r := Replay(all.Types(), map[uint32][]Entry{testShard: SetCommitTimes(w.log, time.UnixMilli(0))}, w.ops)
			if r.LeaseDecisions != 1 || (len(r.Violations) > 0) != test.wantViolation {
				t.Errorf("%d cached responses were checked, want 1; violations: %v", r.LeaseDecisions, r.Violations)
			}
			if test.wantViolation {
				requireViolations(t, r.Violations, KindLease)
			}
		})
	}
}
