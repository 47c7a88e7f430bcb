package sessions

import (
	"cmp"
	"slices"
	"time"

	sdksessions "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// legacyRefreshVerdict returns the verdict on a refresh token below sessions.ProofLevel. sess is nil unless the session is active.
func legacyRefreshVerdict(m *models.ExecContext, sess *session, req *sessions.RefreshRequest) sessions.Verdict {
	switch {
	case sess == nil || sess.refreshUntil == 0:
		return sessions.UnknownToken
	case sess.family != req.Family && slices.Contains(sess.replacedHashes, req.Family):
		return sessions.Superseded
	case sess.family != req.Family:
		return sessions.UnknownToken
	case m.Now >= sess.refreshUntil:
		return sessions.LifetimeExpired
	case !sess.refresh.byHash[req.Token].accepted(m.Now):
		return sessions.ReusedToken
	}
	return sessions.Valid
}

// exchange trades a refresh token for new tokens. Reusing a refresh token after its grace period ends the session, unless
// req.FirstAttemptAt marks the request as a retry.
func (s *model) exchange(m *models.ExecContext, req *sessions.RefreshRequest) (result, fsm.Code) {
	sess := s.sessionsByKey[req.Session]
	var verdict sessions.Verdict
	switch {
	case !usesProofs(m, req.Root):
		verdict = legacyRefreshVerdict(m, s.activeSession(req.Session, m.Now), req)
	case sess == nil || sess.endReason != 0:
		return rejectEnded(m, sess, req.Family, req.Root), fsm.OK
	default:
		verdict = s.refreshVerdict(m, sess, req.Family, req.Token, req.Root)
	}

	isRetry := req.FirstAttemptAt != 0 && (verdict == sessions.ReusedToken || verdict == sessions.Superseded)
	switch {
	case isRetry && (sess.family != req.Family || req.FirstAttemptAt < sess.issued):
		return nil, fsm.Conflict
	case isRetry && m.Now >= sess.refreshUntil:
		return &sessions.RefreshResult{Verdict: sessions.LifetimeExpired}, fsm.OK
	case isRetry:
	case verdict == sessions.ReusedToken:
		s.endSession(m, sess, sessions.Reused)
		return &sessions.RefreshResult{Verdict: verdict}, fsm.OK
	case verdict != sessions.Valid:
		return &sessions.RefreshResult{Verdict: verdict}, fsm.OK
	}

	if req.FirstAttemptAt != 0 && len(sess.refresh.current()) >= maxCurrentTokens {
		return nil, fsm.Exhausted
	}

	presented := sess.refresh.byHash[req.Token]
	sess.recordExchange(m, req.Root)

	// A refresh resets the idle timeout, but must not revive access tokens that have already timed out. Feature levels below
	// fsm.RulesLevel lack this rule.
	if idle := sess.lastSeen + fsm.Time(sess.idleTimeout); sess.idleTimeout > 0 && idle <= m.Now && !m.OldRules {
		for _, t := range sess.access.list {
			if !t.exchanged {
				t.expiresAt = min(t.expiresAt, idle)
			}
		}
	}

	chain := sess.chains + 1
	if presented != nil && !presented.exchanged {
		chain = presented.chain
		end := m.Now + fsm.Time(cmp.Or(req.Grace[sess.kind-1], sessions.DefaultGrace))
		presented.exchanged = true
		presented.expiresAt = end
		sess.replaceAccessTokens(end, func(t *sessionToken) bool { return t.chain == chain || t.expiresAt <= m.Now })
		sess.issued = m.Now
	}

	s.emit(m, sdksessions.EventChanged, sess.key, "")
	sess.chains = max(sess.chains, chain)
	sess.lastSeen = m.Now
	sess.until = max(sess.until, min(m.Now+fsm.Time(sess.accessTTL), sess.refreshUntil))
	sess.refresh.issue(req.NextRefresh, chain, 0)
	sess.access.issue(req.Access, chain, sess.until)
	return &sessions.RefreshResult{Verdict: sessions.Valid, Until: sess.until, RefreshUntil: sess.refreshUntil}, fsm.OK
}

// rotate replaces a session's tokens with new ones. Unlike exchange, it allows no grace period.
func (s *model) rotate(m *models.ExecContext, req *sessions.RotateRequest) result {
	sess := s.sessionsByKey[req.Session]
	withProofs := usesProofs(m, req.Root)
	switch {
	case !withProofs && s.activeSession(req.Session, m.Now) == nil:
		return &sessions.RefreshResult{Verdict: sessions.UnknownToken}
	case sess == nil || sess.endReason != 0:
		return rejectEnded(m, sess, req.Token, req.Root)
	}

	var refreshVerdict sessions.Verdict
	if withProofs && req.OldRefresh != (sessions.Hash{}) {
		refreshVerdict = s.refreshVerdict(m, sess, req.OldFamily, req.OldRefresh, req.Root)
	}

	switch refreshVerdict {
	case sessions.ReusedToken:
		s.endSession(m, sess, sessions.Reused)
		return &sessions.RefreshResult{Verdict: refreshVerdict}
	case sessions.UnknownToken, sessions.Superseded:
		return &sessions.RefreshResult{Verdict: refreshVerdict}
	}

	verdict := sess.tokenVerdict(req.Token, m.Now)
	if withProofs {
		verdict = sess.provenVerdict(req.Token, req.Root, m.Now)
	}
	if verdict != sessions.Valid && verdict != sessions.StepUp {
		return &sessions.RefreshResult{Verdict: verdict}
	}

	presented := sess.access.byHash[req.Token]
	if presented.exchanged {
		return &sessions.RefreshResult{Verdict: sessions.Superseded}
	}
	if sess.rotatedAt == nil {
		sess.rotatedAt = make(map[sessions.Hash]time.Duration)
	}

	for h := range sess.access.byHash {
		if _, alreadyRotated := sess.rotatedAt[h]; !alreadyRotated {
			sess.rotatedAt[h] = m.CommittedBy
		}
	}

	s.emit(m, sdksessions.EventChanged, sess.key, "")
	sess.recordExchange(m, req.Root)
	end := presented.expiresAt
	sess.lastSeen = m.Now
	sess.issued = m.Now
	sess.device = cmp.Or(req.Device, sess.device)

	if sess.refreshExpiry() != 0 && req.Family != (sessions.Hash{}) {
		sess.invalidateRefreshTokens(m, req)

		// A new refresh token requires the old one. Without it, the session ends with its access token.
		if refreshVerdict == sessions.Valid || !withProofs {
			sess.families = append(sess.families, req.Family)
			sess.refresh.issue(req.Refresh, presented.chain, 0)
		} else {
			sess.refreshUntil = min(sess.refreshUntil, m.Now)
			schedule(m, sessionSweepKey('s', sess.key), sess.expiry())
		}
	}

	sess.replaceAccessTokens(m.Now, func(*sessionToken) bool { return true })
	for _, t := range sess.access.list { // including tokens in their grace period
		t.expiresAt = min(t.expiresAt, m.Now)
	}

	sess.access.issue(req.Access, presented.chain, end)
	if req.StepUpDone {
		sess.stepUp = false
		sess.flagged = false
	}
	return &sessions.RefreshResult{Verdict: sessions.Valid, Until: end, RefreshUntil: sess.refreshExpiry()}
}

// invalidateRefreshTokens replaces the session's token family. From sessions.ProofLevel on, the old tokens have a grace period in
// which presenting them is not reuse.
func (sess *session) invalidateRefreshTokens(m *models.ExecContext, req *sessions.RotateRequest) {
	sess.replacedHashes = append(sess.replacedHashes, sess.family)
	sess.family = req.Family

	for _, t := range sess.refresh.list {
		switch {
		case !usesProofs(m, req.Root):
			t.expiresAt = m.Now
		case !t.exchanged:
			t.expiresAt = m.Now + fsm.Time(cmp.Or(req.Grace[sess.kind-1], sessions.DefaultGrace))
		}
		t.exchanged = true
	}
}
