package sessions

import (
	"fmt"
	"slices"

	sdksessions "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// request is implemented by every request type of the state machine.
type request interface{ Decode([]byte) error }

// result is implemented by every result type of the state machine.
type result interface{ Append([]byte) []byte }

// command returns an empty request for operation op, and a function that executes the request once the caller has decoded
// the command's body into it. Both are nil for an unknown operation.
func (s *model) command(m *models.ExecContext, op uint8) (request, func() (result, fsm.Code)) {
	done := func(res result) (result, fsm.Code) { return res, fsm.OK }
	switch op {
	case sessions.OpCreate:
		req := &sessions.CreateRequest{}
		return req, func() (result, fsm.Code) { return s.create(m, req) }
	case sessions.OpReissue:
		req := &sessions.ReissueRequest{}
		return req, func() (result, fsm.Code) { return s.reissue(m, req) }
	case sessions.OpTouch:
		req := &sessions.TouchRequest{}
		return req, func() (result, fsm.Code) { return done(s.touch(m, req)) }
	case sessions.OpRefresh:
		req := &sessions.RefreshRequest{}
		return req, func() (result, fsm.Code) { return s.exchange(m, req) }
	case sessions.OpRotate:
		req := &sessions.RotateRequest{}
		return req, func() (result, fsm.Code) { return done(s.rotate(m, req)) }
	case sessions.OpLogout:
		req := &sessions.LogoutRequest{}
		return req, func() (result, fsm.Code) { return s.logout(m, req) }
	case sessions.OpRevoke:
		req := &sessions.RevokeRequest{}
		return req, func() (result, fsm.Code) { return done(s.revoke(m, req.Sessions, req.Reason)) }
	case sessions.OpRevokeUser:
		req := &sessions.RevokeUserRequest{}
		return req, func() (result, fsm.Code) { return done(s.revokeUser(m, req)) }
	case sessions.OpPurgeUser:
		req := &sessions.PurgeUserRequest{}
		return req, func() (result, fsm.Code) { return done(s.purge(m, req)) }
	case sessions.OpSetAttributes:
		req := &sessions.SetAttributesRequest{}
		return req, func() (result, fsm.Code) { return s.setAttributes(m, req) }
	case sessions.OpMark:
		req := &sessions.MarkRequest{}
		return req, func() (result, fsm.Code) { return done(s.mark(m, req)) }
	case sessions.OpAmend:
		req := &sessions.AmendRequest{}
		return req, func() (result, fsm.Code) { return done(s.amend(m, req)) }
	case sessions.OpRequireStepUp:
		req := &sessions.GetRequest{}
		return req, func() (result, fsm.Code) { return done(s.requireStepUp(m, req)) }
	case sessions.OpSave:
		req := &sessions.SaveRequest{}
		return req, func() (result, fsm.Code) { return s.save(m, req) }
	case sessions.OpDrop:
		req := &sessions.DropRequest{}
		return req, func() (result, fsm.Code) { return done(s.drop(m, req)) }
	}

	return nil, nil
}

// Apply implements models.Model.
func (s *model) Apply(m *models.ExecContext, call fsm.Call) (fsm.Result, error) {
	req, execute := s.command(m, call.Op)
	if req == nil {
		return fsm.Result{}, fmt.Errorf("sessions have no command %d", call.Op)
	}

	if err := req.Decode(call.Body); err != nil {
		return fsm.Result{}, fmt.Errorf("unreadable command in the log: %w", err)
	}

	res, code := execute()
	if code != fsm.OK {
		return fsm.Result{Code: code}, nil
	}
	return fsm.Result{Body: res.Append(nil)}, nil
}

// create creates a session. If that would exceed the user's session or device limit, it evicts sessions or rejects the
// request.
func (s *model) create(m *models.ExecContext, req *sessions.CreateRequest) (result, fsm.Code) {
	u := s.user(req.User)
	maxSessions := int(req.MaxSessions)
	if maxSessions == 0 {
		maxSessions = sessions.MaxSessions
	}

	var expired, alive, evicted []*session
	for _, sess := range u.live {
		if sess.expiryReason(m.Now) == 0 {
			alive = append(alive, sess)
		} else {
			expired = append(expired, sess)
		}
	}

	// Expired sessions are ended here only if counting them would exceed a limit; otherwise a sweep ends them later.
	// Impersonated sessions never count toward a limit.
	if len(sessionsToEvict(u.live, req.Device, maxSessions, int(req.MaxDevices))) > 0 {
		counted := func(sameKindOnly bool) []*session {
			return slices.DeleteFunc(slices.Clone(alive), func(sess *session) bool {
				return sess.isImpersonated || (sameKindOnly && sess.kind != req.Kind) || slices.Contains(evicted, sess)
			})
		}

		evicted = sessionsToEvict(counted(req.DevicesOfKind), req.Device, sessions.MaxSessions+1, int(req.MaxDevices))
		evicted = append(evicted, sessionsToEvict(counted(req.SessionsOfKind), req.Device, maxSessions, 0)...)
		if len(evicted) > 0 && !req.Evict {
			return nil, fsm.Exhausted
		}

		for _, sess := range expired {
			s.endSession(m, sess, sess.expiryReason(m.Now))
		}
	}

	for _, sess := range evicted {
		s.endSession(m, sess, sessions.Evicted)
	}

	sess := &session{
		key: sessions.Key{User: req.User, Number: m.ID()}, kind: req.Kind, device: req.Device, loginID: req.Login, created: m.Now, lastSeen: m.Now, issued: m.Now,
		idleTimeout: req.IdleTimeout, accessTTL: req.AccessTTL, until: m.Now + fsm.Time(req.AccessTTL), chains: 1, isImpersonated: req.Impersonated,
	}

	sess.access.issue(req.Access, sess.chains, sess.until)
	if req.RefreshTTL > 0 {
		sess.refreshUntil = m.Now + fsm.Time(req.RefreshTTL)
		sess.family = req.Family
		sess.families = []sessions.Hash{req.Family}
		sess.refresh.issue(req.Refresh, sess.chains, 0)
	}

	if len(req.Attributes) > 0 {
		sess.version = 1
	}
	if s.sessionsByKey[sess.key] != nil {
		s.violate("session %x was created twice", sess.key.Append(nil))
	}

	s.sessionsByKey[sess.key], s.hasStatsRow = sess, true
	u.live = append(u.live, sess)
	s.emit(m, sdksessions.EventCreated, sess.key, "")
	schedule(m, sessionSweepKey('s', sess.key), sess.expiry())

	uncounted := func(sess *session) bool { return sess.isImpersonated || (req.SessionsOfKind && sess.kind != req.Kind) }
	if n := len(slices.DeleteFunc(alive, uncounted)) - len(evicted) + 1; n > maxSessions {
		s.violate("a user has %d sessions at entry %d, %d are allowed", n, m.Index, maxSessions)
	}
	return &sessions.CreateResult{Session: sess.key, Until: sess.until, RefreshUntil: sess.refreshUntil, Evicted: uint32(len(evicted))}, fsm.OK
}

// sessionsToEvict returns the sessions in list that must be evicted to make room for a new session on device. It first
// evicts whole devices, starting with the device that has the oldest session, and then the oldest remaining sessions. A
// maxDevices of 0 means no device limit.
func sessionsToEvict(list []*session, device uint64, maxSessions, maxDevices int) (evicted []*session) {
	var otherDevices []uint64 // ordered by their oldest session
	known := map[uint64]bool{0: true, device: true}
	for _, sess := range list {
		if !known[sess.device] {
			known[sess.device] = true
			otherDevices = append(otherDevices, sess.device)
		}
	}

	evictedDevices := make(map[uint64]bool)
	if maxDevices > 0 {
		allowed := maxDevices
		if device != 0 {
			allowed--
		}

		for len(otherDevices) > allowed {
			evictedDevices[otherDevices[0]] = true
			otherDevices = otherDevices[1:]
		}
	}

	var kept []*session
	for _, sess := range list {
		if evictedDevices[sess.device] {
			evicted = append(evicted, sess)
		} else {
			kept = append(kept, sess)
		}
	}
	return append(evicted, kept[:max(0, len(kept)-maxSessions+1)]...)
}

// reissue adds tokens to a session for a client that lost the response with the original ones.
func (s *model) reissue(m *models.ExecContext, req *sessions.ReissueRequest) (result, fsm.Code) {
	sess := s.activeSession(req.Session, m.Now)
	if sess == nil {
		return &sessions.FoundResult{}, fsm.OK
	}

	withRefresh := req.Refresh != sessions.Hash{}
	switch {
	case withRefresh && sess.refreshExpiry() == 0:
		return nil, fsm.Conflict
	case req.At < sess.issued:
		return nil, fsm.Conflict
	}

	if t := sess.access.byHash[req.Access]; t != nil && !t.exchanged {
		return &sessions.FoundResult{Found: true}, fsm.OK
	}

	current := sess.access.current()
	if len(current) >= maxCurrentTokens || (withRefresh && len(sess.refresh.current()) >= maxCurrentTokens) {
		return nil, fsm.Exhausted
	}

	chain := current[len(current)-1].chain
	if withRefresh {
		sess.chains++
		chain = sess.chains
		sess.refresh.issue(req.Refresh, chain, 0)
	}

	end := sess.until
	if m.Level >= sessions.ProofLevel {
		end = current[len(current)-1].expiresAt
	}

	sess.access.issue(req.Access, chain, end)
	return &sessions.FoundResult{Found: true}, fsm.OK
}

// touch records uses of sessions, which postpones their idle timeouts.
func (s *model) touch(m *models.ExecContext, req *sessions.TouchRequest) result {
	count := &sessions.Count{}
	for _, use := range req.Uses {
		at := min(use.At, m.Now)
		if sess := s.activeSession(use.Session, m.Now); sess != nil && at > sess.lastSeen && m.Now < sess.accessExpiry() {
			sess.lastSeen = at
			count.N++
		}
	}
	return count
}

func (s *model) logout(m *models.ExecContext, req *sessions.LogoutRequest) (result, fsm.Code) {
	sess := s.sessionsByKey[req.Session]
	defer s.checkLoggedOut(m, req)

	res := &sessions.LogoutResult{Verdict: sess.provenVerdict(req.Token, req.Root, m.Now)}
	if res.Verdict == sessions.Superseded || (sess != nil && sess.endReason == 0 && sess.refreshUntil != 0 && req.Token == sess.family) {
		res.Verdict = sessions.Valid // a replaced access token or a refresh token may also log the session out
	}

	// The token of an ended session may log out other sessions only once, and only if that session expired or was evicted.
	switch {
	case res.Verdict == sessions.Ended && !m.OldRules && (req.Scope == sessions.Everywhere || (req.Scope == sessions.WholeLogin && sess.historyLoginID != 0)):
		rev := &sessions.RevokeUserRequest{User: req.Session.User, Reason: sessions.LoggedOut}
		if req.Scope == sessions.WholeLogin {
			rev.Login = sess.loginID
		}

		active := func(o *session) bool { return o.expiryReason(m.Now) == 0 && (rev.Login == 0 || o.loginID == rev.Login) }
		if sess.mayLogoutOthers {
			sess.mayLogoutOthers, res.Ended = false, *s.revokeUser(m, rev)
		} else if slices.ContainsFunc(s.user(req.Session.User).live, active) {
			return nil, fsm.Conflict
		}
	case res.Verdict == sessions.UnknownToken:
	case res.Verdict == sessions.Ended:
		s.revoke(m, []sessions.Key{req.Session}, sessions.LoggedOut)
	case req.Scope == sessions.Everywhere:
		res.Ended = *s.revokeUser(m, &sessions.RevokeUserRequest{User: req.Session.User, Reason: sessions.LoggedOut})
	case req.Scope == sessions.WholeLogin && sess.loginID != 0:
		res.Ended = *s.revokeUser(m, &sessions.RevokeUserRequest{User: req.Session.User, Reason: sessions.LoggedOut, Login: sess.loginID})
	default:
		res.Ended = *s.revoke(m, []sessions.Key{req.Session}, sessions.LoggedOut)
	}

	return res, fsm.OK
}

func (s *model) revoke(m *models.ExecContext, keys []sessions.Key, reason sessions.Reason) *sessions.Count {
	count := &sessions.Count{}
	for _, k := range keys {
		if sess := s.activeSession(k, m.Now); sess != nil {
			s.endSession(m, sess, reason)
			count.N++
		}

		// A session that has timed out or was evicted loses the right to log out other sessions.
		if sess := s.sessionsByKey[k]; sess != nil && m.Level >= sessions.ProofLevel {
			if sess.endReason == 0 {
				s.endSession(m, sess, sess.expiryReason(m.Now))
			}
			sess.mayLogoutOthers = false
		}
	}
	return count
}

func (s *model) revokeUser(m *models.ExecContext, req *sessions.RevokeUserRequest) *sessions.Count {
	count := &sessions.Count{}
	for _, sess := range append([]*session(nil), s.user(req.User).live...) {
		if sess.key.Number == req.Except || (req.Login != 0 && sess.loginID != req.Login) {
			continue
		}

		reason := sess.expiryReason(m.Now)
		if reason == 0 {
			reason = req.Reason
			count.N++
		}
		s.endSession(m, sess, reason)
	}

	for _, sess := range s.user(req.User).past {
		if m.Level >= sessions.ProofLevel && (req.Login == 0 || sess.historyLoginID == req.Login) {
			sess.mayLogoutOthers = false
		}
	}
	return count
}

// purge erases a user: it ends the active sessions and forgets the ended ones.
func (s *model) purge(m *models.ExecContext, req *sessions.PurgeUserRequest) result {
	u := s.user(req.User)
	count := &sessions.Count{}
	for _, sess := range append([]*session(nil), u.live...) {
		if sess.expiryReason(m.Now) == 0 {
			count.N++
		}
		s.endSession(m, sess, sessions.Erased)
	}

	for _, sess := range u.past {
		sess.inHistory = false
	}

	u.past = nil
	return count
}

func (s *model) setAttributes(m *models.ExecContext, req *sessions.SetAttributesRequest) (result, fsm.Code) {
	switch sess := s.activeSession(req.Session, m.Now); {
	case sess == nil:
		return nil, fsm.NotFound
	case sess.version != req.Version:
		return nil, fsm.Conflict
	default:
		s.emit(m, sdksessions.EventChanged, sess.key, "")
		sess.version++
		return &sessions.Version{V: sess.version}, fsm.OK
	}
}

// mark applies a risk signal to a session.
func (s *model) mark(m *models.ExecContext, req *sessions.MarkRequest) result {
	sess := s.activeSession(req.Session, m.Now)
	if sess == nil {
		return &sessions.FoundResult{}
	}

	s.emit(m, sdksessions.EventSuspicious, sess.key, reasonBySignal[req.Signal])
	if req.Action == sessions.EndSession {
		s.endSession(m, sess, sessions.Suspicious)
	} else {
		s.emit(m, sdksessions.EventChanged, sess.key, "")
		sess.flagged = true
		sess.stepUp = sess.stepUp || req.Action == sessions.RequireStepUp
	}
	return &sessions.FoundResult{Found: true}
}

// amend clears a session's risk flag if req asks for that. The model does not track the profile, which req may also replace.
func (s *model) amend(m *models.ExecContext, req *sessions.AmendRequest) result {
	sess := s.activeSession(req.Session, m.Now)
	if sess == nil {
		return &sessions.FoundResult{}
	}

	s.emit(m, sdksessions.EventChanged, sess.key, "")
	sess.flagged = sess.flagged && !req.Unflag
	return &sessions.FoundResult{Found: true}
}

func (s *model) requireStepUp(m *models.ExecContext, req *sessions.GetRequest) result {
	sess := s.activeSession(req.Session, m.Now)
	if sess == nil {
		return &sessions.FoundResult{}
	}

	s.emit(m, sdksessions.EventChanged, sess.key, "")
	sess.stepUp = true
	return &sessions.FoundResult{Found: true}
}

// savedSession is a session that a web framework saved.
type savedSession struct {
	dropped    bool // the row is a tombstone, which prevents saving the token again
	until      fsm.Time
	ciphertext []byte
}

func (s *model) save(m *models.ExecContext, req *sessions.SaveRequest) (result, fsm.Code) {
	prev := s.saved[req.Token]
	until := min(req.Until, m.Now+fsm.Time(sessions.MaxLife))
	if prev != nil && (prev.dropped || prev.until <= m.Now) {
		return nil, fsm.Conflict
	}
	if prev == nil || until < prev.until {
		schedule(m, savedSweepKey(req.Token), until)
	}

	s.saved[req.Token] = &savedSession{until: until, ciphertext: req.Ciphertext}
	return &sessions.FoundResult{Found: prev != nil && prev.until > m.Now}, fsm.OK
}

func (s *model) drop(m *models.ExecContext, req *sessions.DropRequest) result {
	prev := s.saved[req.Token]
	if prev == nil || prev.dropped {
		return &sessions.FoundResult{}
	}
	s.saved[req.Token] = &savedSession{dropped: true, until: max(prev.until, m.Now+tombstoneTTLMs)}
	return &sessions.FoundResult{Found: prev.until > m.Now}
}
