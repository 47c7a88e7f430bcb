package sessions

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// sessionToken is a token that a session issued.
type sessionToken struct {
	hash sessions.Hash
	// line is shared by a refresh token, the tokens that it was exchanged for, and so on. An exchange ends only the
	// tokens of its line.
	line      int
	exchanged bool
	end       fsm.Time // 0 for a refresh token that was not exchanged
}

// accepted reports whether a token is current or in its grace period.
func (t *sessionToken) accepted(now fsm.Time) bool { return t != nil && (!t.exchanged || now < t.end) }

// sessionTokens are the access tokens of a session, or its refresh tokens.
type sessionTokens struct {
	list []*sessionToken // in the order of issue
	of   map[sessions.Hash]*sessionToken
}

func (g *sessionTokens) give(h sessions.Hash, line int, end fsm.Time) {
	if g.of == nil {
		g.of = make(map[sessions.Hash]*sessionToken)
	}
	g.of[h] = &sessionToken{hash: h, line: line, end: end}
	g.list = append(g.list, g.of[h])
}

func (g *sessionTokens) current() (list []*sessionToken) {
	for _, t := range g.list {
		if !t.exchanged {
			list = append(list, t)
		}
	}
	return list
}

// replace marks current access tokens as exchanged. They expire at end, unless they expire earlier anyway.
func (l *login) replace(end fsm.Time, which func(*sessionToken) bool) {
	for _, t := range l.access.current() {
		if which(t) {
			t.exchanged = true
			t.end = min(t.end, end)
			l.exchanged = append(l.exchanged, t.hash)
		}
	}

	l.exchanged = l.exchanged[max(0, len(l.exchanged)-maxHashPrefixes):]
}

// proofs returns the tokens whose holders learn that the session has ended: the newest access token, and up to
// mostProofs others.
func (l *login) proofs() (list []sessions.Hash) {
	if l.refreshUntil != 0 {
		list = append(list, l.family)
	}

	current := l.access.current()
	newest := current[len(current)-1]

	for _, t := range slices.Backward(current[:len(current)-1]) {
		list = append(list, t.hash)
	}

	for _, h := range slices.Backward(l.exchanged) {
		list = append(list, h)
	}
	return append(list[:min(len(list), maxHashPrefixes)], newest.hash)
}
