package sessions

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/cluster-tests/models/modelstest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

const (
	second fsm.Millis = 1000
	minute            = 60 * second
	hour              = 60 * minute
	day               = 24 * hour
)

// fuzzer draws random commands and runs them on both the state machine and the model.
type fuzzer struct {
	*modelstest.Pair
	t           *rapid.T
	model       *model
	created     []*testSession
	saved       []sessions.Hash
	secrets     uint64                          // counter for unique secrets
	roots       map[sessions.Hash]sessions.Hash // by token
	families    map[sessions.Hash]sessions.Hash // by refresh token
	legacySteps int                             // number of remaining steps whose commands have no root, as before an upgrade
	endReported map[sessions.Key]bool           // sessions whose end was reported by an event
}

// testSession is a session with all tokens that it has ever issued, and the data that the model does not store.
type testSession struct {
	sessions.Key
	family              sessions.Hash
	lastRoot            sessions.Hash // root of the last exchange, which reissued tokens share
	access, refresh     []sessions.Hash
	profile, attributes []byte
}

type encoder interface{ Append([]byte) []byte }

type decoder interface{ Decode([]byte) error }

func (fz *fuzzer) do(op uint8, req encoder) fsm.Result {
	res := fz.Do(op, req.Append(nil))
	fz.checkEvents()
	return res
}

func (fz *fuzzer) sweep() {
	fz.Apply(fsm.Entry{Kind: fsm.Sweep})
	fz.checkEvents()
}

// checkEvents fails the test if the last log entry emitted an event for a session that had already ended.
func (fz *fuzzer) checkEvents() {
	for _, body := range fz.Events {
		e, err := sessions.DecodeEvent(body.Body)
		if err != nil {
			fz.t.Fatal(err)
		}
		if fz.endReported[e.Session] {
			fz.t.Fatalf("event %+v of a session that has ended", e)
		}
		fz.endReported[e.Session] = e.Kind == sessions.EventEnded
	}
}

// mustDecode decodes the result of a successful operation.
func mustDecode[T any, P interface {
	*T
	decoder
}](fz *fuzzer, res fsm.Result) T {
	var v T
	if res.Code != fsm.OK {
		fz.t.Fatalf("rejected: %v %s", res.Code, res.Body)
	}

	if err := P(&v).Decode(res.Body); err != nil {
		fz.t.Fatal(err)
	}
	return v
}

func (fz *fuzzer) drawMillis(label string, choices ...fsm.Millis) fsm.Millis {
	return rapid.SampledFrom(choices).Draw(fz.t, label)
}

var users = []sessions.UserKey{sessions.NewUserKey(7, "ada"), sessions.NewUserKey(7, "bob")}

func (fz *fuzzer) user() sessions.UserKey { return rapid.SampledFrom(users).Draw(fz.t, "user") }

// secret returns the hash of a new secret.
func (fz *fuzzer) secret() (h sessions.Hash) {
	fz.secrets++
	binary.BigEndian.PutUint64(h[:], fz.secrets)
	return h
}

// rootOf returns the root of a token for a command. A token that was not issued in exchange for another has a root of its own.
func (fz *fuzzer) rootOf(token sessions.Hash) sessions.Hash {
	if fz.legacySteps > 0 {
		return sessions.Hash{}
	}

	if fz.roots[token] == (sessions.Hash{}) {
		fz.roots[token] = fz.secret()
	}
	return fz.roots[token]
}

// familyOf returns the family secret of a refresh token, or the session's newest one for a forged token.
func (fz *fuzzer) familyOf(ts *testSession, token sessions.Hash) sessions.Hash {
	return cmp.Or(fz.families[token], ts.family)
}

// addTokens records that a session has issued tokens with this root. refresh may be zero.
func (fz *fuzzer) addTokens(ts *testSession, root, access, refresh sessions.Hash) {
	ts.lastRoot = root
	ts.access = append(ts.access, access)
	fz.roots[access] = cmp.Or(fz.roots[access], root)

	if refresh != (sessions.Hash{}) {
		ts.refresh = append(ts.refresh, refresh)
		fz.roots[refresh] = root
		fz.families[refresh] = ts.family
	}
}

// drawSession draws a session, occasionally one that never existed.
func (fz *fuzzer) drawSession() *testSession {
	if n := len(fz.created); n > 0 && rapid.IntRange(0, 19).Draw(fz.t, "known") > 0 {
		// Prefer newer sessions, because older ones have mostly expired.
		back := min(rapid.IntRange(0, n-1).Draw(fz.t, "back"), rapid.IntRange(0, n-1).Draw(fz.t, "back"))
		return fz.created[n-1-back]
	}
	return &testSession{Key: sessions.Key{User: fz.user(), Number: 7}, family: fz.secret()}
}

// token draws one of a session's tokens, usually a recent one and occasionally a forged one.
func (fz *fuzzer) token(choices []sessions.Hash) sessions.Hash {
	back := rapid.IntRange(0, 9).Draw(fz.t, "token")
	switch {
	case len(choices) == 0 || back == 9:
		return fz.secret()
	case back > 5:
		return rapid.SampledFrom(choices).Draw(fz.t, "any")
	}
	return choices[max(len(choices)-1-back/3, 0)]
}

func (fz *fuzzer) create() {
	req := &sessions.CreateRequest{
		User: fz.user(), Kind: rapid.SampledFrom([]sessions.Kind{sessions.Web, sessions.Mobile, sessions.API}).Draw(fz.t, "kind"),
		IdleTimeout: fz.drawMillis("idle", 0, minute, hour), AccessTTL: fz.drawMillis("life", minute, hour, day), RefreshTTL: fz.drawMillis("refresh", 0, 0, minute, day, 30*day),
		Device: rapid.Uint64Range(0, 3).Draw(fz.t, "device"), Login: rapid.Uint64Range(0, 2).Draw(fz.t, "group"),
		MaxSessions: rapid.Uint32Range(0, 4).Draw(fz.t, "sessions"), MaxDevices: rapid.Uint32Range(0, 3).Draw(fz.t, "devices"),
		Evict: rapid.Bool().Draw(fz.t, "evict"), Profile: []byte("profile"), Access: fz.secret(),
	}

	if rapid.Bool().Draw(fz.t, "attributes") {
		req.Attributes = []byte("attributes")
	}

	ts := &testSession{access: []sessions.Hash{req.Access}, profile: req.Profile, attributes: req.Attributes}
	if req.RefreshTTL > 0 {
		req.Family, req.Refresh = fz.secret(), fz.secret()
		ts.family = req.Family
		ts.refresh = []sessions.Hash{req.Refresh}
		fz.families[req.Refresh] = req.Family
	}

	res := fz.do(sessions.OpCreate, req)
	if res.Code != fsm.OK {
		return
	}

	ts.Key = mustDecode[sessions.CreateResult](fz, res).Session
	fz.created = append(fz.created, ts)
}

func (fz *fuzzer) touch() {
	req := &sessions.TouchRequest{}
	for range rapid.IntRange(1, 3).Draw(fz.t, "uses") {
		req.Uses = append(req.Uses, sessions.Use{Session: fz.drawSession().Key, At: fz.Now - fsm.Time(fz.drawMillis("ago", 0, 1, second, minute, -second))})
	}
	fz.do(sessions.OpTouch, req)
}

var gracePeriods = sessions.GracePeriods{0, 2 * sessions.DefaultGrace, sessions.MaxGrace}

func (fz *fuzzer) refresh() {
	ts := fz.drawSession()
	token := fz.token(ts.refresh)
	req := &sessions.RefreshRequest{
		Session: ts.Key, Family: fz.familyOf(ts, token), Token: token, Access: fz.secret(), NextRefresh: fz.secret(),
		Grace: gracePeriods, Root: fz.rootOf(token),
	}

	if sess := fz.model.sessionsByKey[ts.Key]; sess != nil && rapid.IntRange(0, 3).Draw(fz.t, "again") == 0 {
		req.FirstAttemptAt = sess.issued + fsm.Time(fz.drawMillis("at", -1, 0, 1))
	}
	if rapid.IntRange(0, 9).Draw(fz.t, "family") == 0 {
		req.Family = fz.drawSession().family
	}
	if res := fz.do(sessions.OpRefresh, req); res.Code == fsm.OK && mustDecode[sessions.RefreshResult](fz, res).Verdict == sessions.Valid {
		fz.addTokens(ts, req.Root, req.Access, req.NextRefresh)
	}
}

func (fz *fuzzer) rotate() {
	ts := fz.drawSession()
	token := fz.token(ts.access)
	req := &sessions.RotateRequest{
		Session: ts.Key, Token: token, Access: fz.secret(), StepUpDone: rapid.Bool().Draw(fz.t, "proved"),
		Family: fz.secret(), Refresh: fz.secret(), Root: fz.rootOf(token), Grace: gracePeriods,
	}
	if rapid.IntRange(0, 3).Draw(fz.t, "with refresh token") > 0 && len(ts.refresh) > 0 {
		req.OldRefresh = fz.token(ts.refresh)
		req.OldFamily = fz.familyOf(ts, req.OldRefresh)
	}

	fz.tryRotation(ts, req)
}

// tryRotation executes a rotation, records the new tokens, and reports whether it succeeded.
func (fz *fuzzer) tryRotation(ts *testSession, req *sessions.RotateRequest) bool {
	res := mustDecode[sessions.RefreshResult](fz, fz.do(sessions.OpRotate, req))
	switch {
	case res.Verdict != sessions.Valid:
	case res.RefreshUntil == 0:
		fz.addTokens(ts, req.Root, req.Access, sessions.Hash{})
	case req.OldRefresh == sessions.Hash{} && req.Root != sessions.Hash{}:
		fz.t.Fatal("an access token was exchanged for a refresh token")
	default:
		ts.family = req.Family
		fz.addTokens(ts, req.Root, req.Access, req.Refresh)
	}
	return res.Verdict == sessions.Valid
}

// rotateRepeatedly is a thief who tries to make a session forget its earlier tokens.
func (fz *fuzzer) rotateRepeatedly() {
	ts := fz.drawSession()
	for range maxRememberedTokens + 1 {
		token := fz.secret()
		if len(ts.access) > 0 {
			token = ts.access[len(ts.access)-1]
		}

		req := &sessions.RotateRequest{
			Session: ts.Key, Token: token, Access: fz.secret(), Family: fz.secret(), Refresh: fz.secret(), Root: fz.rootOf(token),
		}
		if len(ts.refresh) > 0 {
			req.OldRefresh = ts.refresh[len(ts.refresh)-1]
			req.OldFamily = ts.family
		}

		if !fz.tryRotation(ts, req) {
			return
		}
	}
}

func (fz *fuzzer) reissue() {
	ts := fz.drawSession()
	req := &sessions.ReissueRequest{Session: ts.Key, At: fz.Now, Access: fz.secret()}
	if sess := fz.model.sessionsByKey[ts.Key]; sess != nil { // pick a time near the session's last token exchange
		req.At = sess.issued + fsm.Time(fz.drawMillis("at", -minute, -1, 0, 0, 0, 1, minute))
	}
	if rapid.IntRange(0, 3).Draw(fz.t, "again") == 0 {
		req.Access = fz.token(ts.access)
	}
	if rapid.Bool().Draw(fz.t, "refresh") {
		req.Refresh = fz.secret()
	}

	if res := fz.do(sessions.OpReissue, req); res.Code == fsm.OK && mustDecode[sessions.FoundResult](fz, res).Found {
		fz.addTokens(ts, ts.lastRoot, req.Access, req.Refresh)
	}
}

func (fz *fuzzer) logout() {
	ts := fz.drawSession()
	scope := rapid.SampledFrom([]sessions.Scope{0, sessions.WholeLogin, sessions.Everywhere}).Draw(fz.t, "scope")

	// Any earlier token is as likely as the newest. A refresh token logs out with its family secret.
	token := rapid.SampledFrom(slices.Concat(ts.access, ts.refresh, []sessions.Hash{fz.secret()})).Draw(fz.t, "token")
	fz.do(sessions.OpLogout, &sessions.LogoutRequest{Session: ts.Key, Token: cmp.Or(fz.families[token], token), Scope: scope, Root: fz.rootOf(token)})
}

func (fz *fuzzer) reason() sessions.Reason {
	return rapid.SampledFrom([]sessions.Reason{sessions.LoggedOut, sessions.Revoked}).Draw(fz.t, "reason")
}

func (fz *fuzzer) revoke() {
	req := &sessions.RevokeRequest{Reason: fz.reason()}
	for range rapid.IntRange(1, 2).Draw(fz.t, "sessions") {
		req.Sessions = append(req.Sessions, fz.drawSession().Key)
	}
	fz.do(sessions.OpRevoke, req)
}

func (fz *fuzzer) revokeUser() {
	req := &sessions.RevokeUserRequest{User: fz.user(), Reason: fz.reason(), Login: rapid.Uint64Range(0, 2).Draw(fz.t, "group")}
	if rapid.Bool().Draw(fz.t, "except") {
		req.Except = fz.drawSession().Number
	}
	fz.do(sessions.OpRevokeUser, req)
}

func (fz *fuzzer) purge() { fz.do(sessions.OpPurgeUser, &sessions.PurgeUserRequest{User: fz.user()}) }

func (fz *fuzzer) setAttributes() {
	ts := fz.drawSession()
	req := &sessions.SetAttributesRequest{Session: ts.Key, Version: rapid.Uint64Range(0, 3).Draw(fz.t, "version"), Ciphertext: []byte("other")}
	if fz.do(sessions.OpSetAttributes, req).Code == fsm.OK {
		ts.attributes = req.Ciphertext
	}
}

// profile draws a new profile, or none.
func (fz *fuzzer) profile() []byte {
	return rapid.SampledFrom([][]byte{nil, []byte("elsewhere"), []byte("two addresses")}).Draw(fz.t, "profile")
}

func (fz *fuzzer) mark() {
	ts := fz.drawSession()
	act := rapid.SampledFrom([]sessions.RiskAction{sessions.Flag, sessions.RequireStepUp, sessions.EndSession}).Draw(fz.t, "act")
	req := &sessions.MarkRequest{Session: ts.Key, Signal: sessions.Burst, Action: act, Profile: fz.profile()}
	if mustDecode[sessions.FoundResult](fz, fz.do(sessions.OpMark, req)).Found && len(req.Profile) > 0 {
		ts.profile = req.Profile
	}
}

func (fz *fuzzer) amend() {
	ts := fz.drawSession()
	if rapid.IntRange(0, 3).Draw(fz.t, "step-up") == 3 {
		fz.do(sessions.OpRequireStepUp, &sessions.GetRequest{Session: ts.Key})
		return
	}

	req := &sessions.AmendRequest{Session: ts.Key, Unflag: rapid.Bool().Draw(fz.t, "unflag"), Profile: fz.profile()}
	if mustDecode[sessions.FoundResult](fz, fz.do(sessions.OpAmend, req)).Found && len(req.Profile) > 0 {
		ts.profile = req.Profile
	}
}

func (fz *fuzzer) save() {
	h := fz.secret()
	if len(fz.saved) > 0 && rapid.Bool().Draw(fz.t, "known") {
		h = rapid.SampledFrom(fz.saved).Draw(fz.t, "saved")
	}

	fz.saved = append(fz.saved, h)
	until := fz.Now + fsm.Time(fz.drawMillis("until", -1, 0, minute, hour, day, 2*sessions.MaxLife))
	fz.do(sessions.OpSave, &sessions.SaveRequest{Token: h, Until: until, Ciphertext: []byte{byte(len(fz.saved))}})
}

func (fz *fuzzer) drop() {
	h := rapid.SampledFrom(append([]sessions.Hash{{1}}, fz.saved...)).Draw(fz.t, "saved")
	fz.do(sessions.OpDrop, &sessions.DropRequest{Token: h})
}

// checkValidate compares the state machine's verdict on a token with the model's.
func (fz *fuzzer) checkValidate(k sessions.Key, h sessions.Hash) {
	sess := fz.model.sessionsByKey[k]
	want := sess.verdict(h, fz.Now)
	i := mustDecode[sessions.Info](fz, fz.Read(sessions.OpValidate, (&sessions.ValidateRequest{Session: k, Token: h}).Append(nil)))
	if i.Verdict != want || (want == sessions.Ended && i.Reason != sess.endReason) {
		fz.t.Fatalf("verdict at %d: got %d, reason %v; want %d for %+v", fz.Now, i.Verdict, i.Reason, want, sess)
	}
}

// checkGet compares the state machine's view of a session with the model's.
func (fz *fuzzer) checkGet(ts *testSession) {
	res := fz.Read(sessions.OpGet, (&sessions.GetRequest{Session: ts.Key}).Append(nil))
	sess := fz.model.sessionsByKey[ts.Key]
	if sess.endReason != 0 && !sess.inHistory {
		if res.Code != fsm.NotFound {
			fz.t.Fatalf("get of an erased or forgotten session: got %v, want %v", res.Code, fsm.NotFound)
		}
		return
	}

	i := mustDecode[sessions.Info](fz, res)
	if sess.endReason != 0 || sess.expiryReason(fz.Now) != 0 {
		if i.Verdict != sessions.Ended {
			fz.t.Fatalf("get of a session that has ended: got %+v", i)
		}
		return
	}

	want := sessions.Info{
		Session: ts.Key, Verdict: sessions.Valid, Kind: sess.kind, Flagged: sess.flagged, StepUp: sess.stepUp, Created: sess.created, LastSeen: sess.lastSeen,
		Until: sess.accessExpiry(), RefreshUntil: sess.refreshExpiry(), IdleTimeout: sess.idleTimeout, Login: sess.loginID, Profile: ts.profile, Version: sess.version, Attributes: ts.attributes,
	}
	if !bytes.Equal(i.Append(nil), want.Append(nil)) {
		fz.t.Fatalf("get at %d: got %+v, want %+v", fz.Now, i, want)
	}
}

// checkLists compares the numbers of a user's active and ended sessions with the model's.
func (fz *fuzzer) checkLists(u sessions.UserKey) {
	live := 0
	past := 0
	if stored := fz.model.users[u]; stored != nil {
		past = len(stored.past)
		for _, sess := range stored.live {
			if sess.expiryReason(fz.Now) == 0 {
				live++
			} else {
				past++
			}
		}
	}

	req := (&sessions.ListRequest{User: u}).Append(nil)
	if got := len(mustDecode[sessions.InfoPage](fz, fz.Read(sessions.OpList, req)).List); got != live {
		fz.t.Fatalf("%d sessions are listed, want %d", got, live)
	}

	if got := len(mustDecode[sessions.InfoPage](fz, fz.Read(sessions.OpHistory, req)).List); got != past {
		fz.t.Fatalf("%d sessions are in the history, want %d", got, past)
	}
}

// checkStats compares the shard's session statistics with the model.
func (fz *fuzzer) checkStats() {
	active := make(map[sessions.Kind]uint64)
	created := make(map[sessions.Kind]uint64)
	ended := make(map[sessions.Reason]uint64)
	for _, sess := range fz.model.sessionsByKey {
		created[sess.kind]++
		if sess.endReason == 0 {
			active[sess.kind]++
		} else {
			ended[sess.endReason]++
		}
	}

	got := mustDecode[sessions.Counts](fz, fz.Read(sessions.OpCounts, (&sessions.CountsRequest{}).Append(nil)))
	for _, k := range []sessions.Kind{sessions.Web, sessions.Mobile, sessions.API} {
		if got.Active[k] != active[k] || got.Created[k] != created[k] {
			fz.t.Fatalf("sessions of kind %d: got %+v, want %v active and %v created", k, got, active, created)
		}
	}

	for reason := sessions.LoggedOut; reason <= sessions.Erased; reason++ {
		if got.Ended[reason] != ended[reason] {
			fz.t.Fatalf("sessions that ended: got %v, want %v", got.Ended, ended)
		}
	}
}

// checkAll compares every session, token, list and statistic with the model.
func (fz *fuzzer) checkAll() {
	fz.Check()
	for _, ts := range fz.created {
		fz.checkGet(ts)
		for _, h := range ts.access {
			fz.checkValidate(ts.Key, h)
		}
	}

	for _, h := range fz.saved {
		got := mustDecode[sessions.Saved](fz, fz.Read(sessions.OpFindSaved, (&sessions.DropRequest{Token: h}).Append(nil)))
		kept := fz.model.saved[h]
		want := kept != nil && !kept.dropped && kept.until > fz.Now
		if got.Found != want || (want && !bytes.Equal(got.Ciphertext, kept.ciphertext)) {
			fz.t.Fatalf("saved session: got %+v, want %+v", got, kept)
		}
	}

	for _, u := range users {
		fz.checkLists(u)
	}

	fz.checkStats()
	if broken := fz.Model.InvariantViolations(); len(broken) > 0 {
		fz.t.Fatal(broken)
	}
}

func TestModelMatchesStateMachine(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		fz := &fuzzer{Pair: modelstest.New(t, sessions.Type(), Type()), t: t, endReported: make(map[sessions.Key]bool)}
		fz.roots = make(map[sessions.Hash]sessions.Hash)
		fz.families = make(map[sessions.Hash]sessions.Hash)
		fz.legacySteps = rapid.SampledFrom([]int{0, 0, 0, 10, 30}).Draw(t, "steps before the upgrade")
		fz.model = fz.Model.Models[sessions.TypeID].(*model)

		actions := []func(){
			fz.create, fz.create, fz.create, fz.touch, fz.touch, fz.refresh, fz.refresh, fz.refresh, fz.rotate, fz.reissue, fz.logout, fz.revoke,
			fz.revokeUser, fz.purge, fz.setAttributes, fz.mark, fz.amend, fz.save, fz.save, fz.drop, fz.sweep, fz.sweep,
			fz.rotateRepeatedly,
		}

		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			fz.Now += fsm.Time(fz.drawMillis("step", 0, 0, 0, 1, second, sessions.DefaultGrace-1, sessions.DefaultGrace, minute, 20*minute, hour, day, 30*day))
			actions[rapid.IntRange(0, len(actions)-1).Draw(t, "action")]()
			fz.legacySteps--

			ts := fz.drawSession()
			fz.checkValidate(ts.Key, fz.token(ts.access))

			fz.checkLists(fz.user())
			if rapid.IntRange(0, 9).Draw(t, "check") == 0 {
				fz.Check()
			}
		}

		fz.checkAll()
		if left := fz.Drain(); left > 1 { // the row with the statistics never expires
			t.Fatalf("%d rows never expire", left)
		}
	})
}
