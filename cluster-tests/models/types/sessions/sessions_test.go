package sessions

import (
	"bytes"
	"encoding/binary"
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

// game draws commands for the state machine and the model.
type game struct {
	*modelstest.Pair
	t       *rapid.T
	model   *model
	players []*player
	saved   []sessions.Hash
	secrets uint64
	over    map[sessions.Key]bool // sessions whose end was reported by an event
}

// player is a session with all tokens that it has ever issued, and the data that the model does not store.
type player struct {
	sessions.Key
	family              sessions.Hash
	access, refresh     []sessions.Hash
	profile, attributes []byte
}

type encoder interface{ Append([]byte) []byte }

type decoder interface{ Decode([]byte) error }

func (g *game) do(op uint8, q encoder) fsm.Result {
	r := g.Do(op, q.Append(nil))
	g.watch()
	return r
}

func (g *game) sweep() {
	g.Apply(fsm.Entry{Kind: fsm.Sweep})
	g.watch()
}

// watch fails the test if a session that has ended emits an event.
func (g *game) watch() {
	for _, body := range g.Events {
		e, err := sessions.DecodeEvent(body.Body)
		if err != nil {
			g.t.Fatal(err)
		}
		if g.over[e.Session] {
			g.t.Fatalf("event %+v of a session that has ended", e)
		}
		g.over[e.Session] = e.Kind == sessions.EventEnded
	}
}

// into decodes the result of a successful operation.
func into[T any, P interface {
	*T
	decoder
}](g *game, r fsm.Result) T {
	var v T
	if r.Code != fsm.OK {
		g.t.Fatalf("refused: %v %s", r.Code, r.Body)
	}

	if err := P(&v).Decode(r.Body); err != nil {
		g.t.Fatal(err)
	}
	return v
}

func (g *game) one(label string, of ...fsm.Millis) fsm.Millis {
	return rapid.SampledFrom(of).Draw(g.t, label)
}

var users = []sessions.UserKey{sessions.NewUserKey(7, "ada"), sessions.NewUserKey(7, "bob")}

func (g *game) user() sessions.UserKey { return rapid.SampledFrom(users).Draw(g.t, "user") }

// secret returns the hash of a new secret.
func (g *game) secret() (h sessions.Hash) {
	g.secrets++
	binary.BigEndian.PutUint64(h[:], g.secrets)
	return h
}

// player draws a session, and now and then one that never existed.
func (g *game) player() *player {
	if n := len(g.players); n > 0 && rapid.IntRange(0, 19).Draw(g.t, "known") > 0 {
		// Prefer newer sessions, because older ones have mostly expired.
		back := min(rapid.IntRange(0, n-1).Draw(g.t, "back"), rapid.IntRange(0, n-1).Draw(g.t, "back"))
		return g.players[n-1-back]
	}
	return &player{Key: sessions.Key{User: g.user(), Number: 7}, family: g.secret()}
}

// token draws one of a session's tokens, preferably a new one, and now and then a forged one.
func (g *game) token(of []sessions.Hash) sessions.Hash {
	back := rapid.IntRange(0, 9).Draw(g.t, "token")
	switch {
	case len(of) == 0 || back == 9:
		return g.secret()
	case back > 5:
		return rapid.SampledFrom(of).Draw(g.t, "any")
	}
	return of[max(len(of)-1-back/3, 0)]
}

func (g *game) create() {
	q := &sessions.CreateRequest{
		User: g.user(), Kind: rapid.SampledFrom([]sessions.Kind{sessions.Web, sessions.Mobile, sessions.API}).Draw(g.t, "kind"),
		Idle: g.one("idle", 0, minute, hour), Life: g.one("life", minute, hour, day), RefreshLife: g.one("refresh", 0, 0, minute, day, 30*day),
		Device: rapid.Uint64Range(0, 3).Draw(g.t, "device"), Login: rapid.Uint64Range(0, 2).Draw(g.t, "group"),
		Sessions: rapid.Uint32Range(0, 4).Draw(g.t, "sessions"), Devices: rapid.Uint32Range(0, 3).Draw(g.t, "devices"),
		Evict: rapid.Bool().Draw(g.t, "evict"), Profile: []byte("profile"), Access: g.secret(),
	}

	if rapid.Bool().Draw(g.t, "attributes") {
		q.Attributes = []byte("attributes")
	}

	p := &player{access: []sessions.Hash{q.Access}, profile: q.Profile, attributes: q.Attributes}
	if q.RefreshLife > 0 {
		q.Family, q.Refresh = g.secret(), g.secret()
		p.family = q.Family
		p.refresh = []sessions.Hash{q.Refresh}
	}

	r := g.do(sessions.OpCreate, q)
	if r.Code != fsm.OK {
		return
	}

	p.Key = into[sessions.CreateResult](g, r).Session
	g.players = append(g.players, p)
}

func (g *game) touch() {
	q := &sessions.TouchRequest{}
	for range rapid.IntRange(1, 3).Draw(g.t, "uses") {
		q.Uses = append(q.Uses, sessions.Use{Session: g.player().Key, At: g.Now - fsm.Time(g.one("ago", 0, 1, second, minute, -second))})
	}
	g.do(sessions.OpTouch, q)
}

func (g *game) refresh() {
	p := g.player()
	q := &sessions.RefreshRequest{
		Session: p.Key, Family: p.family, Token: g.token(p.refresh), Access: g.secret(), Next: g.secret(),
		Grace: [3]fsm.Millis{0, 2 * sessions.Grace, sessions.MaxGrace},
	}

	if l := g.model.all[p.Key]; l != nil && rapid.IntRange(0, 3).Draw(g.t, "again") == 0 {
		q.Again = l.issued + fsm.Time(g.one("at", -1, 0, 1))
	}
	if rapid.IntRange(0, 9).Draw(g.t, "family") == 0 {
		q.Family = g.player().family
	}
	if r := g.do(sessions.OpRefresh, q); r.Code == fsm.OK && into[sessions.RefreshResult](g, r).Verdict == sessions.Valid {
		p.access, p.refresh = append(p.access, q.Access), append(p.refresh, q.Next)
	}
}

func (g *game) rotate() {
	p := g.player()
	q := &sessions.RotateRequest{Session: p.Key, Token: g.token(p.access), Access: g.secret(), Proved: rapid.Bool().Draw(g.t, "proved")}
	if into[sessions.RefreshResult](g, g.do(sessions.OpRotate, q)).Verdict == sessions.Valid {
		p.access = append(p.access, q.Access)
	}
}

func (g *game) reissue() {
	p := g.player()
	q := &sessions.ReissueRequest{Session: p.Key, At: g.Now, Access: g.secret()}
	if l := g.model.all[p.Key]; l != nil { // close to its last exchange
		q.At = l.issued + fsm.Time(g.one("at", -minute, -1, 0, 0, 0, 1, minute))
	}
	if rapid.IntRange(0, 3).Draw(g.t, "again") == 0 {
		q.Access = g.token(p.access)
	}
	if rapid.Bool().Draw(g.t, "refresh") {
		q.Refresh = g.secret()
	}

	if r := g.do(sessions.OpReissue, q); r.Code == fsm.OK && into[sessions.Done](g, r).Found {
		p.access = append(p.access, q.Access)
		if q.Refresh != (sessions.Hash{}) {
			p.refresh = append(p.refresh, q.Refresh)
		}
	}
}

func (g *game) logout() {
	p := g.player()
	scope := rapid.SampledFrom([]sessions.Scope{0, sessions.WholeLogin, sessions.Everywhere}).Draw(g.t, "scope")
	g.do(sessions.OpLogout, &sessions.LogoutRequest{Session: p.Key, Token: g.token(append(p.access, p.family)), Scope: scope})
}

func (g *game) reason() sessions.Reason {
	return rapid.SampledFrom([]sessions.Reason{sessions.LoggedOut, sessions.Revoked}).Draw(g.t, "reason")
}

func (g *game) revoke() {
	q := &sessions.RevokeRequest{Reason: g.reason()}
	for range rapid.IntRange(1, 2).Draw(g.t, "sessions") {
		q.Sessions = append(q.Sessions, g.player().Key)
	}
	g.do(sessions.OpRevoke, q)
}

func (g *game) revokeUser() {
	q := &sessions.RevokeUserRequest{User: g.user(), Reason: g.reason(), Login: rapid.Uint64Range(0, 2).Draw(g.t, "group")}
	if rapid.Bool().Draw(g.t, "except") {
		q.Except = g.player().Number
	}
	g.do(sessions.OpRevokeUser, q)
}

func (g *game) purge() { g.do(sessions.OpPurgeUser, &sessions.PurgeUserRequest{User: g.user()}) }

func (g *game) setAttributes() {
	p := g.player()
	q := &sessions.SetAttributesRequest{Session: p.Key, Version: rapid.Uint64Range(0, 3).Draw(g.t, "version"), Sealed: []byte("other")}
	if g.do(sessions.OpSetAttributes, q).Code == fsm.OK {
		p.attributes = q.Sealed
	}
}

// profile draws a new profile, or none.
func (g *game) profile() []byte {
	return rapid.SampledFrom([][]byte{nil, []byte("elsewhere"), []byte("two addresses")}).Draw(g.t, "profile")
}

func (g *game) mark() {
	p := g.player()
	act := rapid.SampledFrom([]sessions.RiskAction{sessions.Flag, sessions.RequireStepUp, sessions.EndSession}).Draw(g.t, "act")
	q := &sessions.MarkRequest{Session: p.Key, Signal: sessions.Burst, Action: act, Profile: g.profile()}
	if into[sessions.Done](g, g.do(sessions.OpMark, q)).Found && len(q.Profile) > 0 {
		p.profile = q.Profile
	}
}

func (g *game) amend() {
	p := g.player()
	if rapid.IntRange(0, 3).Draw(g.t, "step-up") == 3 {
		g.do(sessions.OpRequireStepUp, &sessions.GetRequest{Session: p.Key})
		return
	}

	q := &sessions.AmendRequest{Session: p.Key, Unflag: rapid.Bool().Draw(g.t, "unflag"), Profile: g.profile()}
	if into[sessions.Done](g, g.do(sessions.OpAmend, q)).Found && len(q.Profile) > 0 {
		p.profile = q.Profile
	}
}

func (g *game) save() {
	h := g.secret()
	if len(g.saved) > 0 && rapid.Bool().Draw(g.t, "known") {
		h = rapid.SampledFrom(g.saved).Draw(g.t, "saved")
	}

	g.saved = append(g.saved, h)
	until := g.Now + fsm.Time(g.one("until", -1, 0, minute, hour, day, 2*sessions.MaxLife))
	g.do(sessions.OpSave, &sessions.SaveRequest{Token: h, Until: until, Sealed: []byte{byte(len(g.saved))}})
}

func (g *game) drop() {
	h := rapid.SampledFrom(append([]sessions.Hash{{1}}, g.saved...)).Draw(g.t, "saved")
	g.do(sessions.OpDrop, &sessions.DropRequest{Token: h})
}

// see compares the verdict on a token.
func (g *game) see(k sessions.Key, h sessions.Hash) {
	l := g.model.all[k]
	want := l.told(h, g.Now)
	i := into[sessions.Info](g, g.Read(sessions.OpValidate, (&sessions.ValidateRequest{Session: k, Token: h}).Append(nil)))
	if i.Verdict != want || (want == sessions.Ended && i.Reason != l.ended) {
		g.t.Fatalf("verdict at %d: got %d, reason %v; want %d for %+v", g.Now, i.Verdict, i.Reason, want, l)
	}
}

// look compares the result of getting a session.
func (g *game) look(p *player) {
	r := g.Read(sessions.OpGet, (&sessions.GetRequest{Session: p.Key}).Append(nil))
	l := g.model.all[p.Key]
	if l.ended != 0 && !l.remembered {
		if r.Code != fsm.NotFound {
			g.t.Fatalf("get of an erased or forgotten session: got %v, want %v", r.Code, fsm.NotFound)
		}
		return
	}

	i := into[sessions.Info](g, r)
	if l.ended != 0 || l.over(g.Now) != 0 {
		if i.Verdict != sessions.Ended {
			g.t.Fatalf("get of a session that has ended: got %+v", i)
		}
		return
	}

	want := sessions.Info{
		Session: p.Key, Verdict: sessions.Valid, Kind: l.kind, Flagged: l.flagged, StepUp: l.stepUp, Created: l.created, Seen: l.seen,
		Until: l.accessEnd(), RefreshUntil: l.refreshUntil, Idle: l.idle, Login: l.group, Profile: p.profile, Version: l.version, Attributes: p.attributes,
	}
	if !bytes.Equal(i.Append(nil), want.Append(nil)) {
		g.t.Fatalf("get at %d: got %+v, want %+v", g.Now, i, want)
	}
}

// list compares the number of a user's active sessions and of those in the history.
func (g *game) list(u sessions.UserKey) {
	live := 0
	past := 0
	if of := g.model.users[u]; of != nil {
		past = len(of.past)
		for _, l := range of.live {
			if l.over(g.Now) == 0 {
				live++
			} else {
				past++
			}
		}
	}

	q := (&sessions.ListRequest{User: u}).Append(nil)
	if got := len(into[sessions.Infos](g, g.Read(sessions.OpList, q)).List); got != live {
		g.t.Fatalf("%d sessions are listed, want %d", got, live)
	}

	if got := len(into[sessions.Infos](g, g.Read(sessions.OpHistory, q)).List); got != past {
		g.t.Fatalf("%d sessions are in the history, want %d", got, past)
	}
}

// count compares the statistics.
func (g *game) count() {
	active := make(map[sessions.Kind]uint64)
	created := make(map[sessions.Kind]uint64)
	ended := make(map[sessions.Reason]uint64)
	for _, l := range g.model.all {
		created[l.kind]++
		if l.ended == 0 {
			active[l.kind]++
		} else {
			ended[l.ended]++
		}
	}

	got := into[sessions.Counts](g, g.Read(sessions.OpCounts, (&sessions.CountsRequest{}).Append(nil)))
	for _, k := range []sessions.Kind{sessions.Web, sessions.Mobile, sessions.API} {
		if got.Active[k] != active[k] || got.Created[k] != created[k] {
			g.t.Fatalf("sessions of kind %d: got %+v, want %v active and %v created", k, got, active, created)
		}
	}

	for r := sessions.LoggedOut; r <= sessions.Erased; r++ {
		if got.Ended[r] != ended[r] {
			g.t.Fatalf("sessions that ended: got %v, want %v", got.Ended, ended)
		}
	}
}

// all compares everything.
func (g *game) all() {
	g.Check()
	for _, p := range g.players {
		g.look(p)
		for _, h := range p.access {
			g.see(p.Key, h)
		}
	}

	for _, h := range g.saved {
		got := into[sessions.Saved](g, g.Read(sessions.OpFindSaved, (&sessions.DropRequest{Token: h}).Append(nil)))
		kept := g.model.saved[h]
		want := kept != nil && !kept.dropped && kept.until > g.Now
		if got.Found != want || (want && !bytes.Equal(got.Sealed, kept.ciphertext)) {
			g.t.Fatalf("saved session: got %+v, want %+v", got, kept)
		}
	}

	for _, u := range users {
		g.list(u)
	}

	g.count()
	if broken := g.Model.Broken(); len(broken) > 0 {
		g.t.Fatal(broken)
	}
}

func TestTheModelAnswersAsTheStateMachineDoes(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		g := &game{Pair: modelstest.New(t, sessions.Type(), Type()), t: t, over: make(map[sessions.Key]bool)}
		g.model = g.Model.Models[sessions.TypeID].(*model)

		actions := []func(){
			g.create, g.create, g.create, g.touch, g.touch, g.refresh, g.refresh, g.refresh, g.rotate, g.reissue, g.logout, g.revoke,
			g.revokeUser, g.purge, g.setAttributes, g.mark, g.amend, g.save, g.save, g.drop, g.sweep, g.sweep,
		}

		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			g.Now += fsm.Time(g.one("step", 0, 0, 0, 1, second, sessions.Grace-1, sessions.Grace, minute, 20*minute, hour, day, 30*day))
			actions[rapid.IntRange(0, len(actions)-1).Draw(t, "action")]()
			p := g.player()
			g.see(p.Key, g.token(p.access))

			g.list(g.user())
			if rapid.IntRange(0, 9).Draw(t, "check") == 0 {
				g.Check()
			}
		}

		g.all()
		if left := g.Drain(); left > 1 { // the row with the statistics never expires
			t.Fatalf("%d rows never expire", left)
		}
	})
}
