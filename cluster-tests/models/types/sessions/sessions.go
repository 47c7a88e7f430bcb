// Package sessions checks sessions in three ways:
//
//   - The reference model (model) replays a shard's log and computes the result of every command and query.
//   - The history checker (judgeSessions) uses only the responses that clients saw. It derives bounds on each session's
//     lifetime and checks every response against them.
//   - Porcupine checks the operations on independent sessions for linearizability.
//
// The workload (load) generates the operations. In this package, a session "ends" when it expires or is revoked, evicted or
// logged out. A "saved session" is an opaque value that a web framework's session store saves under its own token. "History
// time" is an offset from the start of the test's history, as opposed to shard time.
package sessions

import (
	"fmt"
	"slices"
	"time"

	sdksessions "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// Type returns the reference model and the workloads of the sessions data type.
func Type() models.Type {
	return models.Type{Name: sessionsName, ID: sessions.TypeID, Model: newModel, Sim: newSimLoad, Chaos: newChaosLoad}
}

// InBursts returns the data type with a workload in which size client groups run their steps concurrently.
func InBursts(size int) models.Type {
	t := Type()
	t.Sim = func() models.Load {
		l := newLoad(size, time.Second, 4)
		l.concurrentGroups = true
		return l
	}

	t.Chaos = t.Sim
	return t
}

// model is the reference model of sessions. It retains every session that ever existed, when and why it ended, and every
// token that was issued.
type model struct {
	sessionsByKey map[sessions.Key]*session // this map and plaintexts are shared by the shards that result from splits
	slots         fsm.SlotRange
	hasStatsRow   bool // the shard's statistics row exists
	users         map[sessions.UserKey]*userSessions
	saved         map[sessions.Hash]*savedSession
	plaintexts    map[string]string // contents of saved sessions, by ciphertext
	events        []Event           // in log order
	violations    []string
}

func newModel() models.Model {
	return &model{
		sessionsByKey: make(map[sessions.Key]*session), users: make(map[sessions.UserKey]*userSessions), saved: make(map[sessions.Hash]*savedSession),
		plaintexts: make(map[string]string), slots: models.AllSlots(),
	}
}

// session is the model's state of one session. Times are shard times unless noted.
type session struct {
	key                    sessions.Key
	kind                   sessions.Kind
	device, loginID        uint64 // hashes of the device ID and of the login that the session belongs to; 0 for none
	created, lastSeen      fsm.Time
	idleTimeout, accessTTL fsm.Millis
	until                  fsm.Time // absolute expiry of the newest access token
	issued                 fsm.Time // when tokens were last issued or exchanged
	access                 sessionTokens
	refreshUntil           fsm.Time      // 0 if it never had refresh tokens
	family                 sessions.Hash // hash of the secret that all refresh tokens since the last rotation share
	refresh                sessionTokens
	chains                 int             // number of token chains; see sessionToken.chain
	replacedHashes         []sessions.Hash // the most recently replaced access tokens and refresh token families, newest last
	isImpersonated         bool            // the session is impersonated, and does not count toward the user's limits
	flagged                bool            // a risk signal was raised
	stepUp                 bool            // the user must authenticate again
	version                uint64          // of the attributes

	families  []sessions.Hash // every family secret that was given to a client
	proofs    []sessions.Hash // replaced tokens and roots that the session recognizes; see recordExchange
	mayForget bool            // tokens were exchanged below sessions.ProofLevel, so the session may have forgotten some

	// rotatedAt holds the history time at which a rotation invalidated each access token.
	rotatedAt map[sessions.Hash]time.Duration

	endReason       sessions.Reason // 0 if it was not ended
	endedAt         fsm.Time
	endCommittedAt  time.Duration // history time at which the log entry that ended the session was committed
	inHistory       bool          // the session is in its user's list of ended sessions
	historyLoginID  uint64        // loginID as stored in that list; 0 below fsm.RulesLevel
	mayLogoutOthers bool          // the session expired or was evicted, and its tokens may still log out other sessions once
}

// userSessions holds a user's sessions. The live list has those that no command or sweep has ended yet, oldest first. The past
// list has the ended sessions that are still retained, in the order in which they ended.
type userSessions struct{ live, past []*session }

// Limits on what a shard stores. They mirror those of the state machine.
const (
	maxEndedSessions    = 100 // ended sessions that are retained for each user
	endedRetentionMs    = 30 * 24 * 3600 * 1000
	maxCurrentTokens    = 64 // tokens of a session that have not been replaced
	maxRememberedTokens = 8  // replaced tokens that a session still recognizes
	// Stored rows are checked for expiry at least every recheckMs. A deleted saved session leaves a tombstone
	// for tombstoneTTLMs.
	recheckMs      = 24 * 3600 * 1000
	tombstoneTTLMs = 3600 * 1000
)

// schedule schedules a sweep of key at time t, or after recheckMs if that is earlier.
func schedule(m *models.ExecContext, key string, t fsm.Time) {
	m.ScheduleSweep(key, min(t, m.Now+recheckMs))
}

// accessExpiry returns when the newest access token expires: at the idle timeout or the absolute timeout, whichever comes first.
func (sess *session) accessExpiry() fsm.Time {
	if idle := sess.lastSeen + fsm.Time(sess.idleTimeout); sess.idleTimeout > 0 && idle < sess.until {
		return idle
	}
	return sess.until
}

// tokenExpiry returns when the access token with hash h expires. For a replaced token, that is the end of its grace period at the latest.
func (s *session) tokenExpiry(h sessions.Hash) fsm.Time {
	return min(s.accessExpiry(), s.access.byHash[h].expiresAt)
}

// expiry returns when the session expires, which is when neither access nor refresh tokens are valid.
func (sess *session) expiry() fsm.Time { return max(sess.accessExpiry(), sess.refreshUntil) }

// expiryReason returns why the session has expired by time t, or 0 if it has not.
func (sess *session) expiryReason(t fsm.Time) sessions.Reason {
	switch {
	case t < sess.expiry():
		return 0
	case sess.refreshExpiry() == 0 && sess.accessExpiry() < sess.until:
		return sessions.Idle
	}
	return sessions.Expired
}

// tokenVerdict validates the access token with hash h at time t. The session must not have been ended by a command.
func (sess *session) tokenVerdict(h sessions.Hash, t fsm.Time) sessions.Verdict {
	token := sess.access.byHash[h]
	switch {
	case !token.accepted(t) && slices.Contains(sess.replacedHashes, h):
		return sessions.Superseded
	case !token.accepted(t):
		return sessions.UnknownToken
	case t >= sess.until || t >= token.expiresAt:
		return sessions.LifetimeExpired
	case t >= sess.accessExpiry():
		return sessions.IdleExpired
	case sess.stepUp:
		return sessions.StepUp
	}

	return sessions.Valid
}

// verdict returns the result of validating the token with hash h at time t. The session may be nil or have ended.
func (sess *session) verdict(h sessions.Hash, t fsm.Time) sessions.Verdict {
	switch {
	case sess == nil || (sess.endReason != 0 && !sess.inHistory):
		return sessions.UnknownToken
	case sess.endReason == 0:
		return sess.tokenVerdict(h, t)
	case slices.Contains(sess.recognizedTokens(), h):
		return sessions.Ended
	}
	return sessions.UnknownToken
}

// activeSession returns the session with key k if it is active at time t, and nil otherwise.
func (s *model) activeSession(k sessions.Key, t fsm.Time) *session {
	if sess := s.sessionsByKey[k]; sess != nil && sess.endReason == 0 && sess.expiryReason(t) == 0 {
		return sess
	}
	return nil
}

// user returns the sessions of a user, and adds an empty userSessions if the user is unknown.
func (s *model) user(k sessions.UserKey) *userSessions {
	if s.users[k] == nil {
		s.users[k] = &userSessions{}
	}
	return s.users[k]
}

// endSession ends a session that has not been ended before.
func (s *model) endSession(m *models.ExecContext, sess *session, reason sessions.Reason) {
	s.emit(m, sdksessions.EventEnded, sess.key, reason.String())
	s.hasStatsRow = true
	u := s.user(sess.key.User)
	u.live = slices.DeleteFunc(u.live, func(other *session) bool { return other == sess })
	sess.endReason = reason
	sess.endedAt = m.Now
	sess.endCommittedAt = m.CommittedBy
	sess.version = 0

	if reason == sessions.Erased {
		return
	}

	sess.inHistory = true
	sess.mayLogoutOthers = !m.OldRules && !sess.isImpersonated && (reason == sessions.Idle || reason == sessions.Expired || reason == sessions.Evicted)

	if m.OldRules { // feature levels below fsm.RulesLevel do not store the login of an ended session
		sess.historyLoginID = 0
	} else {
		sess.historyLoginID = sess.loginID
	}

	schedule(m, sessionSweepKey('e', sess.key), m.Now+endedRetentionMs)
	if u.past = append(u.past, sess); len(u.past) > maxEndedSessions {
		u.past[0].inHistory = false
		u.past = u.past[1:]
	}
}

// sessionSweepKey returns the sweep key of a session's row: prefix is 's' for an active session and 'e' for an ended one. Keys
// must sort as in the state machine, because a sweep handles a limited number of rows and breaks ties by key.
func sessionSweepKey(prefix byte, k sessions.Key) string { return string(k.Append([]byte{prefix})) }

// savedSweepKey returns the sweep key of a saved session.
func savedSweepKey(h sessions.Hash) string { return "x" + string(h[:]) }

// Sweep implements models.Sweeper.
func (s *model) Sweep(m *models.ExecContext, key string) {
	rest := []byte(key[1:])
	if key[0] == 'x' {
		saved := s.saved[sessions.Hash(rest)]
		if saved != nil && !saved.dropped && saved.until <= m.Now { // like a deleted session, an expired one cannot be saved again
			saved = &savedSession{dropped: true, until: saved.until + tombstoneTTLMs}
			s.saved[sessions.Hash(rest)] = saved
		}

		switch {
		case saved == nil:
		case saved.until > m.Now:
			schedule(m, key, saved.until)
		default:
			delete(s.saved, sessions.Hash(rest))
		}
		return
	}

	sess := s.sessionsByKey[sessions.DecodeKey(rest)]
	if key[0] == 'e' {
		switch end := sess.endedAt + endedRetentionMs; {
		case !sess.inHistory:
		case end > m.Now:
			schedule(m, key, end)
		default:
			sess.inHistory = false
			u := s.user(sess.key.User)
			u.past = slices.DeleteFunc(u.past, func(other *session) bool { return other == sess })
		}
		return
	}

	if sess.endReason != 0 {
		return
	}

	if reason := sess.expiryReason(m.Now); reason != 0 {
		s.endSession(m, sess, reason)
	} else {
		schedule(m, key, sess.expiry())
	}
}

// Rows implements models.Model. There are rows for active sessions, their attributes, histories, users, saved sessions,
// and one for the statistics.
func (s *model) Rows() (n int) {
	if s.hasStatsRow {
		n++
	}

	for _, u := range s.users {
		n += len(u.live) + len(u.past)
		if len(u.live)+len(u.past) > 0 {
			n++
		}

		for _, sess := range u.live {
			if sess.version > 0 {
				n++
			}
		}
	}

	return n + len(s.saved)
}

// BrokenInvariants implements models.InvariantChecker.
func (s *model) BrokenInvariants() []string { return s.violations }

func (s *model) violate(format string, args ...any) {
	s.violations = append(s.violations, fmt.Sprintf(format, args...))
}
