package sessions

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// sessionToken is a token that a session issued.
type sessionToken struct {
	hash sessions.Hash
	// chain identifies the lineage of a token: a refresh token and all tokens obtained from it by successive exchanges share a
	// chain. An exchange invalidates only the tokens of its own chain.
	chain     int
	exchanged bool     // the token was replaced, and is valid only for its grace period
	expiresAt fsm.Time // expiry; 0 for a refresh token that was not exchanged
}

// accepted reports whether a token is current or in its grace period.
func (t *sessionToken) accepted(now fsm.Time) bool {
	return t != nil && (!t.exchanged || now < t.expiresAt)
}

// sessionTokens are the access tokens of a session, or its refresh tokens.
type sessionTokens struct {
	list   []*sessionToken                 // in the order of issue
	byHash map[sessions.Hash]*sessionToken // the same tokens, by hash
}

func (ts *sessionTokens) issue(h sessions.Hash, chain int, end fsm.Time) {
	if ts.byHash == nil {
		ts.byHash = make(map[sessions.Hash]*sessionToken)
	}
	ts.byHash[h] = &sessionToken{hash: h, chain: chain, expiresAt: end}
	ts.list = append(ts.list, ts.byHash[h])
}

// current returns the tokens that have not been replaced, oldest first.
func (ts *sessionTokens) current() (list []*sessionToken) {
	for _, t := range ts.list {
		if !t.exchanged {
			list = append(list, t)
		}
	}
	return list
}

// replaceAccessTokens replaces each current access token for which match returns true: it marks the token as exchanged and makes
// it expire no later than end.
func (sess *session) replaceAccessTokens(end fsm.Time, match func(*sessionToken) bool) {
	for _, t := range sess.access.current() {
		if match(t) {
			t.exchanged = true
			t.expiresAt = min(t.expiresAt, end)
			sess.replacedHashes = append(sess.replacedHashes, t.hash)
		}
	}

	sess.replacedHashes = sess.replacedHashes[max(0, len(sess.replacedHashes)-maxRememberedTokens):]
}

// recognizedTokens returns the tokens for which an ended session reports "ended" rather than "unknown": the newest access
// token, and up to maxRememberedTokens others.
func (sess *session) recognizedTokens() (list []sessions.Hash) {
	if sess.refreshUntil != 0 {
		list = append(list, sess.family)
	}

	current := sess.access.current()
	newest := current[len(current)-1]

	for _, t := range slices.Backward(current[:len(current)-1]) {
		list = append(list, t.hash)
	}

	for _, h := range slices.Backward(sess.replacedHashes) {
		list = append(list, h)
	}
	return append(list[:min(len(list), maxRememberedTokens)], newest.hash)
}
