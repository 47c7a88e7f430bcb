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

// Type describes sessions.
func Type() models.Type {
	return models.Type{Name: sessionsName, ID: sessions.TypeID, Model: newModel, Sim: newSimLoad, Chaos: newChaosLoad}
}

// InBursts returns the data type with a load in which size groups of users act at the same time.
func InBursts(size int) models.Type {
	t := Type()
	t.Sim = func() models.Load {
		l := newLoad(size, time.Second, 4)
		l.together = true
		return l
	}

	t.Chaos = t.Sim
	return t
}

// model is the reference model of sessions. It has every session that ever existed, when and why it ended, and every
// token that was issued.
type model struct {
	all     map[sessions.Key]*login // shared with the other halves of splits, like values
	slots   fsm.Slots
	counted bool // the shard has a row of statistics
	users   map[sessions.UserKey]*holder
	saved   map[sessions.Hash]*savedLogin
	values  map[string]string // contents of saved sessions, by their encrypted bytes
	events  []Event           // in the order of the log
	broken  []string
}

func newModel() models.Model {
	return &model{
		all: make(map[sessions.Key]*login), users: make(map[sessions.UserKey]*holder), saved: make(map[sessions.Hash]*savedLogin),
		values: make(map[string]string), slots: models.AllSlots(),
	}
}

// login is a session.
type login struct {
	key           sessions.Key
	kind          sessions.Kind
	device, group uint64
	created, seen fsm.Time
	idle, life    fsm.Millis
	until         fsm.Time // of the access token
	issued        fsm.Time // when tokens were last made or exchanged
	access        sessionTokens
	refreshUntil  fsm.Time // 0 without refresh tokens
	family        sessions.Hash
	refresh       sessionTokens
	lines         int             // how many lines of tokens there are; see sessionToken
	exchanged     []sessions.Hash // the last access tokens and families that were replaced, newest last
	guest         bool
	flagged       bool
	stepUp        bool
	version       uint64 // of the attributes

	// replaced has the access tokens that were no longer accepted from a time on, on the clock of the history.
	replaced map[sessions.Hash]time.Duration

	ended       sessions.Reason // 0 if it was not ended
	endedAt     fsm.Time
	endedTold   time.Duration // on the clock of the history
	remembered  bool          // in its user's history
	formerGroup uint64        // the login, as far as the history has it
	lapsed      bool          // it has ended by itself, and its tokens have not ended others since
}

// holder is a user: its active sessions, oldest first, and the ended ones in its history, in the order of their ends.
type holder struct{ live, past []*login }

// Bounds of what a shard stores. Times are in milliseconds.
const (
	mostPast        = 100
	longestAgo      = 30 * 24 * 3600 * 1000
	mostTokens      = 64 // current tokens of a session
	maxHashPrefixes = 8
	// Stored rows are checked for expiry at least every lookEvery. Deleted saved sessions leave a tombstone for
	// keepDropped.
	lookEvery   = 24 * 3600 * 1000
	keepDropped = 3600 * 1000
)

// look schedules a sweep of something that may expire at a time.
func look(m *models.Moment, key string, end fsm.Time) { m.Expire(key, min(end, m.Now+lookEvery)) }

// accessEnd returns when the access token expires, and end when the session does.
func (l *login) accessEnd() fsm.Time {
	if idle := l.seen + fsm.Time(l.idle); l.idle > 0 && idle < l.until {
		return idle
	}
	return l.until
}

// tokenEnd returns when an access token expires, including one in its grace period.
func (l *login) tokenEnd(h sessions.Hash) fsm.Time { return min(l.accessEnd(), l.access.of[h].end) }

func (l *login) end() fsm.Time { return max(l.accessEnd(), l.refreshUntil) }

// over returns the reason for which a session has expired by a time, or 0 if it has not.
func (l *login) over(t fsm.Time) sessions.Reason {
	switch {
	case t < l.end():
		return 0
	case l.refreshUntil == 0 && l.accessEnd() < l.until:
		return sessions.Idle
	}
	return sessions.Expired
}

// worth returns the verdict on an access token of a session that no command has ended.
func (l *login) worth(h sessions.Hash, t fsm.Time) sessions.Verdict {
	given := l.access.of[h]
	switch {
	case !given.accepted(t) && slices.Contains(l.exchanged, h):
		return sessions.RotatedAway
	case !given.accepted(t):
		return sessions.UnknownToken
	case t >= l.until || t >= given.end:
		return sessions.TimeOver
	case t >= l.accessEnd():
		return sessions.IdleTooLong
	case l.stepUp:
		return sessions.StepUp
	}

	return sessions.Valid
}

// told returns the verdict for a client that presents a token.
func (l *login) told(h sessions.Hash, t fsm.Time) sessions.Verdict {
	switch {
	case l == nil || (l.ended != 0 && !l.remembered):
		return sessions.UnknownToken
	case l.ended == 0:
		return l.worth(h, t)
	case slices.Contains(l.proofs(), h):
		return sessions.Ended
	}
	return sessions.UnknownToken
}

// find returns a session that is active at a time, or nil if there is none.
func (s *model) find(k sessions.Key, t fsm.Time) *login {
	if l := s.all[k]; l != nil && l.ended == 0 && l.over(t) == 0 {
		return l
	}
	return nil
}

func (s *model) user(k sessions.UserKey) *holder {
	if s.users[k] == nil {
		s.users[k] = &holder{}
	}
	return s.users[k]
}

// end ends a session that has not been ended before.
func (s *model) end(m *models.Moment, l *login, reason sessions.Reason) {
	s.happened(m, sdksessions.EventEnded, l.key, reason.String())
	s.counted = true
	u := s.user(l.key.User)
	u.live = slices.DeleteFunc(u.live, func(other *login) bool { return other == l })
	l.ended = reason
	l.endedAt = m.Now
	l.endedTold = m.Told
	l.version = 0

	if reason == sessions.Erased {
		return
	}

	l.remembered = true
	l.lapsed = !m.OldRules && !l.guest && (reason == sessions.Idle || reason == sessions.Expired || reason == sessions.Evicted)

	if m.OldRules { // the history does not keep it
		l.formerGroup = 0
	} else {
		l.formerGroup = l.group
	}

	look(m, storedKey('e', l.key), m.Now+longestAgo)
	if u.past = append(u.past, l); len(u.past) > mostPast {
		u.past[0].remembered = false
		u.past = u.past[1:]
	}
}

// storedKey returns the key under which the state machine stores what is due. The order of these keys matters: a sweep
// handles only a limited number of rows, and those due at the same time come in the order of their keys.
func storedKey(prefix byte, k sessions.Key) string { return string(k.Append([]byte{prefix})) }

func savedKey(h sessions.Hash) string { return "x" + string(h[:]) }

// Sweep implements models.Sweeper.
func (s *model) Sweep(m *models.Moment, key string) {
	rest := []byte(key[1:])
	if key[0] == 'x' {
		kept := s.saved[sessions.Hash(rest)]
		if kept != nil && !kept.dropped && kept.until <= m.Now { // like a deleted session, an expired one cannot be saved again
			kept = &savedLogin{dropped: true, until: kept.until + keepDropped}
			s.saved[sessions.Hash(rest)] = kept
		}

		switch {
		case kept == nil:
		case kept.until > m.Now:
			look(m, key, kept.until)
		default:
			delete(s.saved, sessions.Hash(rest))
		}
		return
	}

	l := s.all[sessions.DecodeKey(rest)]
	if key[0] == 'e' {
		switch end := l.endedAt + longestAgo; {
		case !l.remembered:
		case end > m.Now:
			look(m, key, end)
		default:
			l.remembered = false
			u := s.user(l.key.User)
			u.past = slices.DeleteFunc(u.past, func(other *login) bool { return other == l })
		}
		return
	}

	if l.ended != 0 {
		return
	}

	if reason := l.over(m.Now); reason != 0 {
		s.end(m, l, reason)
	} else {
		look(m, key, l.end())
	}
}

// Rows implements models.Model. There are rows for active sessions, their attributes, histories, users, saved sessions,
// and one for the statistics.
func (s *model) Rows() (n int) {
	if s.counted {
		n++
	}

	for _, u := range s.users {
		n += len(u.live) + len(u.past)
		if len(u.live)+len(u.past) > 0 {
			n++
		}

		for _, l := range u.live {
			if l.version > 0 {
				n++
			}
		}
	}

	return n + len(s.saved)
}

// BrokenInvariants implements models.InvariantChecker.
func (s *model) BrokenInvariants() []string { return s.broken }

func (s *model) violate(format string, args ...any) {
	s.broken = append(s.broken, fmt.Sprintf(format, args...))
}
