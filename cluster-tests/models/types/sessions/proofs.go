package sessions

import (
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// A shard recognizes replaced tokens by a bounded set of proofs. The model keeps that set to predict results. It also keeps every
// token, so it can check the promise that the proofs exist for: an attacker cannot make a session forget a token.

// usesProofs reports whether a command with this root follows the rules of sessions.ProofLevel.
func usesProofs(m *models.ExecContext, root sessions.Hash) bool {
	return root != sessions.Hash{} && m.Level >= sessions.ProofLevel
}

// recordExchange records that a token with this root is about to be exchanged.
func (sess *session) recordExchange(m *models.ExecContext, root sessions.Hash) {
	if !usesProofs(m, root) {
		sess.mayForget = true
		return
	}

	if len(sess.proofs) == 0 {
		sess.proofs = slices.Clone(sess.replacedHashes)
		for _, t := range sess.access.current() {
			sess.proofs = append(sess.proofs, t.hash)
		}
		if sess.refreshUntil != 0 {
			sess.proofs = append(sess.proofs, sess.family)
		}
	}

	if !sess.hasProof(root) {
		sess.proofs = append(sess.proofs, root)
	}
}

// hasProof reports whether the session has a proof for any of the hashes.
func (sess *session) hasProof(hashes ...sessions.Hash) bool {
	return slices.ContainsFunc(hashes, func(h sessions.Hash) bool { return slices.Contains(sess.proofs, h) })
}

// refreshExpiry returns when the session's refresh tokens expire, or 0 if it has none.
func (sess *session) refreshExpiry() fsm.Time {
	if len(sess.refresh.current()) == 0 {
		return 0
	}
	return sess.refreshUntil
}

// provenVerdict is like verdict, but also recognizes the tokens for which the session has a proof.
func (sess *session) provenVerdict(h, root sessions.Hash, t fsm.Time) sessions.Verdict {
	verdict := sess.verdict(h, t)
	switch {
	case sess == nil || verdict != sessions.UnknownToken || !sess.hasProof(h, root):
		return verdict
	case sess.endReason == 0:
		return sessions.Superseded
	case sess.inHistory:
		return sessions.Ended
	}
	return sessions.UnknownToken
}

// refreshVerdict returns the verdict on a refresh token under the rules of sessions.ProofLevel. No command may have ended the session.
func (s *model) refreshVerdict(m *models.ExecContext, sess *session, family, secret, root sessions.Hash) sessions.Verdict {
	presented := sess.refresh.byHash[secret]
	isRecognized := sess.family == family || slices.Contains(sess.replacedHashes, family) || sess.hasProof(family, root)

	switch {
	case sess.refreshUntil == 0 || !isRecognized:
		if presented != nil && slices.Contains(sess.families, family) && !sess.mayForget {
			s.violate("session %x does not recognize one of its refresh tokens at entry %d", sess.key.Append(nil), m.Index)
		}
		return sessions.UnknownToken
	case sess.expiryReason(m.Now) != 0:
		return sessions.LifetimeExpired
	case !presented.accepted(m.Now):
		return sessions.ReusedToken
	case sess.family != family:
		return sessions.Superseded
	case m.Now >= sess.refreshUntil:
		return sessions.LifetimeExpired
	}
	return sessions.Valid
}

// rejectEnded returns the result of a refresh or rotation of a session that has ended or, if sess is nil, never existed.
func rejectEnded(m *models.ExecContext, sess *session, h, root sessions.Hash) *sessions.RefreshResult {
	if sess.provenVerdict(h, root, m.Now) != sessions.Ended {
		return &sessions.RefreshResult{Verdict: sessions.UnknownToken}
	}
	return &sessions.RefreshResult{Verdict: sessions.Ended, Reason: sess.endReason}
}

// checkLoggedOut reports a violation if a session is still active after a logout with one of its tokens.
func (s *model) checkLoggedOut(m *models.ExecContext, req *sessions.LogoutRequest) {
	sess := s.activeSession(req.Session, m.Now)
	if sess == nil || sess.mayForget || !usesProofs(m, req.Root) {
		return
	}

	if sess.access.byHash[req.Token] != nil || slices.Contains(sess.families, req.Token) {
		s.violate("session %x survives a logout with one of its tokens at entry %d", sess.key.Append(nil), m.Index)
	}
}
