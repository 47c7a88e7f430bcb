package sessions

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	sdksessions "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// request is implemented by every request of package sessions.
type request interface{ Decode([]byte) error }

// result is implemented by every result of package sessions.
type result interface{ Append([]byte) []byte }

// command returns an empty request for the command with this number, and the function that executes it once it is
// decoded.
func (s *model) command(m *models.Moment, op uint8) (request, func() (result, fsm.Code)) {
	done := func(r result) (result, fsm.Code) { return r, fsm.OK }
	switch op {
	case sessions.OpCreate:
		q := &sessions.CreateRequest{}
		return q, func() (result, fsm.Code) { return s.create(m, q) }
	case sessions.OpReissue:
		q := &sessions.ReissueRequest{}
		return q, func() (result, fsm.Code) { return s.reissue(m, q) }
	case sessions.OpTouch:
		q := &sessions.TouchRequest{}
		return q, func() (result, fsm.Code) { return done(s.touch(m, q)) }
	case sessions.OpRefresh:
		q := &sessions.RefreshRequest{}
		return q, func() (result, fsm.Code) { return s.exchange(m, q) }
	case sessions.OpRotate:
		q := &sessions.RotateRequest{}
		return q, func() (result, fsm.Code) { return done(s.rotate(m, q)) }
	case sessions.OpLogout:
		q := &sessions.LogoutRequest{}
		return q, func() (result, fsm.Code) { return s.logout(m, q) }
	case sessions.OpRevoke:
		q := &sessions.RevokeRequest{}
		return q, func() (result, fsm.Code) { return done(s.revoke(m, q.Sessions, q.Reason)) }
	case sessions.OpRevokeUser:
		q := &sessions.RevokeUserRequest{}
		return q, func() (result, fsm.Code) { return done(s.revokeUser(m, q)) }
	case sessions.OpPurgeUser:
		q := &sessions.PurgeUserRequest{}
		return q, func() (result, fsm.Code) { return done(s.purge(m, q)) }
	case sessions.OpSetAttributes:
		q := &sessions.SetAttributesRequest{}
		return q, func() (result, fsm.Code) { return s.set(m, q) }
	case sessions.OpMark:
		q := &sessions.MarkRequest{}
		return q, func() (result, fsm.Code) { return done(s.mark(m, q)) }
	case sessions.OpAmend:
		q := &sessions.AmendRequest{}
		return q, func() (result, fsm.Code) { return done(s.amend(m, q)) }
	case sessions.OpRequireStepUp:
		q := &sessions.GetRequest{}
		return q, func() (result, fsm.Code) { return done(s.requireStepUp(m, q)) }
	case sessions.OpSave:
		q := &sessions.SaveRequest{}
		return q, func() (result, fsm.Code) { return s.save(m, q) }
	case sessions.OpDrop:
		q := &sessions.DropRequest{}
		return q, func() (result, fsm.Code) { return done(s.drop(m, q)) }
	}

	return nil, nil
}

// Apply implements models.Model.
func (s *model) Apply(m *models.Moment, call fsm.Call) (fsm.Result, error) {
	q, execute := s.command(m, call.Op)
	if q == nil {
		return fsm.Result{}, fmt.Errorf("sessions have no command %d", call.Op)
	}

	if err := q.Decode(call.Body); err != nil {
		return fsm.Result{}, fmt.Errorf("unreadable command in the log: %w", err)
	}

	r, code := execute()
	if code != fsm.OK {
		return fsm.Result{Code: code}, nil
	}
	return fsm.Result{Body: r.Append(nil)}, nil
}

func (s *model) create(m *models.Moment, q *sessions.CreateRequest) (result, fsm.Code) {
	u := s.user(q.User)
	most := int(q.Sessions)
	if most == 0 {
		most = sessions.MaxSessions
	}

	var over, alive, leave []*login
	for _, l := range u.live {
		if l.over(m.Now) == 0 {
			alive = append(alive, l)
		} else {
			over = append(over, l)
		}
	}

	if len(excess(u.live, q.Device, most, int(q.Devices))) > 0 {
		counted := func(ofKind bool) []*login {
			return slices.DeleteFunc(slices.Clone(alive), func(l *login) bool {
				return l.guest || (ofKind && l.kind != q.Kind) || slices.Contains(leave, l)
			})
		}

		leave = excess(counted(q.DevicesOfKind), q.Device, sessions.MaxSessions+1, int(q.Devices))
		leave = append(leave, excess(counted(q.SessionsOfKind), q.Device, most, 0)...)
		if len(leave) > 0 && !q.Evict {
			return nil, fsm.Exhausted
		}

		for _, l := range over {
			s.end(m, l, l.over(m.Now))
		}
	}

	for _, l := range leave {
		s.end(m, l, sessions.Evicted)
	}

	l := &login{
		key: sessions.Key{User: q.User, Number: m.ID()}, kind: q.Kind, device: q.Device, group: q.Login, created: m.Now, seen: m.Now, issued: m.Now,
		idle: q.Idle, life: q.Life, until: m.Now + fsm.Time(q.Life), lines: 1, guest: q.Guest,
	}

	l.access.give(q.Access, l.lines, l.until)
	if q.RefreshLife > 0 {
		l.refreshUntil = m.Now + fsm.Time(q.RefreshLife)
		l.family = q.Family
		l.refresh.give(q.Refresh, l.lines, 0)
	}

	if len(q.Attributes) > 0 {
		l.version = 1
	}
	if s.all[l.key] != nil {
		s.violate("session %x was created twice", l.key.Append(nil))
	}

	s.all[l.key], s.counted = l, true
	u.live = append(u.live, l)
	s.happened(m, sdksessions.EventCreated, l.key, "")
	look(m, storedKey('s', l.key), l.end())

	uncounted := func(l *login) bool { return l.guest || (q.SessionsOfKind && l.kind != q.Kind) }
	if n := len(slices.DeleteFunc(alive, uncounted)) - len(leave) + 1; n > most {
		s.violate("a user has %d sessions at entry %d, %d are allowed", n, m.Index, most)
	}
	return &sessions.CreateResult{Session: l.key, Until: l.until, RefreshUntil: l.refreshUntil, Evicted: uint32(len(leave))}, fsm.OK
}

// excess returns the sessions that must end so that one more session, on device, fits the limits: first those of whole
// devices, beginning with the device that has the oldest session, then the oldest sessions.
func excess(list []*login, device uint64, sessions, devices int) (leave []*login) {
	var others []uint64 // devices
	known := map[uint64]bool{0: true, device: true}
	for _, l := range list {
		if !known[l.device] {
			known[l.device] = true
			others = append(others, l.device)
		}
	}

	gone := make(map[uint64]bool)
	if devices > 0 {
		left := devices
		if device != 0 {
			left--
		}

		for len(others) > left {
			gone[others[0]] = true
			others = others[1:]
		}
	}

	var stay []*login
	for _, l := range list {
		if gone[l.device] {
			leave = append(leave, l)
		} else {
			stay = append(stay, l)
		}
	}
	return append(leave, stay[:max(0, len(stay)-sessions+1)]...)
}

func (s *model) reissue(m *models.Moment, q *sessions.ReissueRequest) (result, fsm.Code) {
	l := s.find(q.Session, m.Now)
	if l == nil {
		return &sessions.Done{}, fsm.OK
	}

	both := q.Refresh != sessions.Hash{}
	switch {
	case both && l.refreshUntil == 0:
		return nil, fsm.Conflict
	case q.At < l.issued:
		return nil, fsm.Conflict
	}

	if t := l.access.of[q.Access]; t != nil && !t.exchanged {
		return &sessions.Done{Found: true}, fsm.OK
	}

	current := l.access.current()
	if len(current) >= mostTokens || (both && len(l.refresh.current()) >= mostTokens) {
		return nil, fsm.Exhausted
	}

	line := current[len(current)-1].line
	if both {
		l.lines++
		line = l.lines
		l.refresh.give(q.Refresh, line, 0)
	}

	l.access.give(q.Access, line, l.until)
	return &sessions.Done{Found: true}, fsm.OK
}

func (s *model) touch(m *models.Moment, q *sessions.TouchRequest) result {
	c := &sessions.Count{}
	for _, use := range q.Uses {
		at := min(use.At, m.Now)
		if l := s.find(use.Session, m.Now); l != nil && at > l.seen && m.Now < l.accessEnd() {
			l.seen = at
			c.N++
		}
	}
	return c
}

func (s *model) exchange(m *models.Moment, q *sessions.RefreshRequest) (result, fsm.Code) {
	l := s.find(q.Session, m.Now)
	if l != nil && l.family != q.Family && slices.Contains(l.exchanged, q.Family) {
		if q.Again != 0 {
			return nil, fsm.Conflict
		}
		return &sessions.RefreshResult{Verdict: sessions.RotatedAway}, fsm.OK
	}

	if l == nil || l.refreshUntil == 0 || l.family != q.Family {
		return &sessions.RefreshResult{Verdict: sessions.UnknownToken}, fsm.OK
	}
	if m.Now >= l.refreshUntil {
		return &sessions.RefreshResult{Verdict: sessions.TimeOver}, fsm.OK
	}

	presented := l.refresh.of[q.Token]
	switch {
	case presented.accepted(m.Now):
	case q.Again == 0:
		s.end(m, l, sessions.Reused)
		return &sessions.RefreshResult{Verdict: sessions.ReusedToken}, fsm.OK
	case q.Again < l.issued:
		return nil, fsm.Conflict
	}

	if idle := l.seen + fsm.Time(l.idle); l.idle > 0 && idle <= m.Now && !m.OldRules { // tokens that went idle stay invalid
		for _, t := range l.access.list {
			if !t.exchanged {
				t.end = min(t.end, idle)
			}
		}
	}

	line := l.lines + 1
	if presented != nil && !presented.exchanged {
		line = presented.line
		end := m.Now + fsm.Time(cmp.Or(q.Grace[l.kind-1], sessions.Grace))
		presented.exchanged = true
		presented.end = end
		l.replace(end, func(t *sessionToken) bool { return t.line == line || t.end <= m.Now })
		l.issued = m.Now
	}

	s.happened(m, sdksessions.EventChanged, l.key, "")
	l.lines = max(l.lines, line)
	l.seen = m.Now
	l.until = max(l.until, min(m.Now+fsm.Time(l.life), l.refreshUntil))
	l.refresh.give(q.Next, line, 0)
	l.access.give(q.Access, line, l.until)
	return &sessions.RefreshResult{Verdict: sessions.Valid, Until: l.until, RefreshUntil: l.refreshUntil}, fsm.OK
}

func (s *model) rotate(m *models.Moment, q *sessions.RotateRequest) result {
	l := s.find(q.Session, m.Now)
	if l == nil {
		return &sessions.RefreshResult{Verdict: sessions.UnknownToken}
	}

	if worth := l.worth(q.Token, m.Now); worth != sessions.Valid && worth != sessions.StepUp {
		return &sessions.RefreshResult{Verdict: worth}
	}

	presented := l.access.of[q.Token]
	if presented.exchanged {
		return &sessions.RefreshResult{Verdict: sessions.RotatedAway}
	}
	if l.replaced == nil {
		l.replaced = make(map[sessions.Hash]time.Duration)
	}

	for h := range l.access.of {
		if _, before := l.replaced[h]; !before {
			l.replaced[h] = m.Told
		}
	}

	s.happened(m, sdksessions.EventChanged, l.key, "")
	end := presented.end

	if l.refreshUntil != 0 && q.Family != (sessions.Hash{}) {
		l.exchanged = append(l.exchanged, l.family)
		l.family = q.Family
		for _, t := range l.refresh.list {
			t.exchanged = true
			t.end = m.Now
		}
		l.refresh.give(q.Refresh, presented.line, 0)
	}

	l.replace(m.Now, func(*sessionToken) bool { return true })
	for _, t := range l.access.list { // including tokens in their grace
		t.end = min(t.end, m.Now)
	}

	l.access.give(q.Access, presented.line, end)
	l.seen, l.issued, l.device = m.Now, m.Now, cmp.Or(q.Device, l.device)
	if q.Proved {
		l.stepUp = false
		l.flagged = false
	}
	return &sessions.RefreshResult{Verdict: sessions.Valid, Until: end, RefreshUntil: l.refreshUntil}
}

func (s *model) logout(m *models.Moment, q *sessions.LogoutRequest) (result, fsm.Code) {
	l := s.all[q.Session]
	r := &sessions.LogoutResult{Verdict: l.told(q.Token, m.Now)}
	if r.Verdict == sessions.RotatedAway || (l != nil && l.ended == 0 && l.refreshUntil != 0 && q.Token == l.family) {
		r.Verdict = sessions.Valid // any token of a session ends it
	}

	switch {
	case r.Verdict == sessions.Ended && !m.OldRules && (q.Scope == sessions.Everywhere || (q.Scope == sessions.WholeLogin && l.formerGroup != 0)):
		others := &sessions.RevokeUserRequest{User: q.Session.User, Reason: sessions.LoggedOut}
		if q.Scope == sessions.WholeLogin {
			others.Login = l.group
		}

		active := func(o *login) bool { return o.over(m.Now) == 0 && (others.Login == 0 || o.group == others.Login) }
		if l.lapsed {
			l.lapsed, r.Ended = false, *s.revokeUser(m, others)
		} else if slices.ContainsFunc(s.user(q.Session.User).live, active) {
			return nil, fsm.Conflict
		}
	case r.Verdict == sessions.UnknownToken || r.Verdict == sessions.Ended:
	case q.Scope == sessions.Everywhere:
		r.Ended = *s.revokeUser(m, &sessions.RevokeUserRequest{User: q.Session.User, Reason: sessions.LoggedOut})
	case q.Scope == sessions.WholeLogin && l.group != 0:
		r.Ended = *s.revokeUser(m, &sessions.RevokeUserRequest{User: q.Session.User, Reason: sessions.LoggedOut, Login: l.group})
	default:
		r.Ended = *s.revoke(m, []sessions.Key{q.Session}, sessions.LoggedOut)
	}

	return r, fsm.OK
}

func (s *model) revoke(m *models.Moment, keys []sessions.Key, reason sessions.Reason) *sessions.Count {
	c := &sessions.Count{}
	for _, k := range keys {
		if l := s.find(k, m.Now); l != nil {
			s.end(m, l, reason)
			c.N++
		}
	}
	return c
}

func (s *model) revokeUser(m *models.Moment, q *sessions.RevokeUserRequest) *sessions.Count {
	c := &sessions.Count{}
	for _, l := range append([]*login(nil), s.user(q.User).live...) {
		if l.key.Number == q.Except || (q.Login != 0 && l.group != q.Login) {
			continue
		}

		reason := l.over(m.Now)
		if reason == 0 {
			reason = q.Reason
			c.N++
		}
		s.end(m, l, reason)
	}
	return c
}

func (s *model) purge(m *models.Moment, q *sessions.PurgeUserRequest) result {
	u := s.user(q.User)
	c := &sessions.Count{}
	for _, l := range append([]*login(nil), u.live...) {
		if l.over(m.Now) == 0 {
			c.N++
		}
		s.end(m, l, sessions.Erased)
	}

	for _, l := range u.past {
		l.remembered = false
	}

	u.past = nil
	return c
}

func (s *model) set(m *models.Moment, q *sessions.SetAttributesRequest) (result, fsm.Code) {
	switch l := s.find(q.Session, m.Now); {
	case l == nil:
		return nil, fsm.NotFound
	case l.version != q.Version:
		return nil, fsm.Conflict
	default:
		s.happened(m, sdksessions.EventChanged, l.key, "")
		l.version++
		return &sessions.Version{V: l.version}, fsm.OK
	}
}

func (s *model) mark(m *models.Moment, q *sessions.MarkRequest) result {
	l := s.find(q.Session, m.Now)
	if l == nil {
		return &sessions.Done{}
	}

	s.happened(m, sdksessions.EventSuspicious, l.key, signals[q.Signal])
	if q.Action == sessions.EndSession {
		s.end(m, l, sessions.Suspicious)
	} else {
		s.happened(m, sdksessions.EventChanged, l.key, "")
		l.flagged = true
		l.stepUp = l.stepUp || q.Action == sessions.RequireStepUp
	}
	return &sessions.Done{Found: true}
}

func (s *model) amend(m *models.Moment, q *sessions.AmendRequest) result {
	l := s.find(q.Session, m.Now)
	if l == nil {
		return &sessions.Done{}
	}

	s.happened(m, sdksessions.EventChanged, l.key, "")
	l.flagged = l.flagged && !q.Unflag
	return &sessions.Done{Found: true}
}

func (s *model) requireStepUp(m *models.Moment, q *sessions.GetRequest) result {
	l := s.find(q.Session, m.Now)
	if l == nil {
		return &sessions.Done{}
	}

	s.happened(m, sdksessions.EventChanged, l.key, "")
	l.stepUp = true
	return &sessions.Done{Found: true}
}

// savedLogin is a session that a web framework saved.
type savedLogin struct {
	dropped    bool
	until      fsm.Time
	ciphertext []byte
}

func (s *model) save(m *models.Moment, q *sessions.SaveRequest) (result, fsm.Code) {
	before := s.saved[q.Token]
	until := min(q.Until, m.Now+fsm.Time(sessions.MaxLife))
	if before != nil && (before.dropped || before.until <= m.Now) {
		return nil, fsm.Conflict
	}
	if before == nil || until < before.until {
		look(m, savedKey(q.Token), until)
	}

	s.saved[q.Token] = &savedLogin{until: until, ciphertext: q.Sealed}
	return &sessions.Done{Found: before != nil && before.until > m.Now}, fsm.OK
}

func (s *model) drop(m *models.Moment, q *sessions.DropRequest) result {
	before := s.saved[q.Token]
	if before == nil || before.dropped {
		return &sessions.Done{}
	}
	s.saved[q.Token] = &savedLogin{dropped: true, until: max(before.until, m.Now+keepDropped)}
	return &sessions.Done{Found: before.until > m.Now}
}
