package webstore

import (
	"context"
	"encoding/hex"
	"errors"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// Ref identifies a session found by a scan, which does not reveal tokens. A Ref can be used to modify or delete the session, but
// not to authenticate.
type Ref struct {
	key  sessions.SavedKey
	link *link // nil if the session belongs to no user
}

// String returns the text form, which ParseRef parses.
func (r Ref) String() string {
	if r.link == nil {
		return r.key.String()
	}
	return r.key.String() + "." + hex.EncodeToString(r.link.pack(nil))
}

// ParseRef parses the result of Ref.String. It returns false for any other text.
func ParseRef(text string) (r Ref, ok bool) {
	text, linked, hasLink := strings.Cut(text, ".")
	if r.key, ok = sessions.ParseSavedKey(text); !ok || !hasLink {
		return r, ok
	}

	b, err := hex.DecodeString(linked)
	if err != nil {
		return Ref{}, false
	}

	r.link, _ = decodeLink(b)
	return r, r.link != nil
}

// Open returns the data of a session that a scan has found. It returns false if the session has ended or belongs to
// another application.
func (s *Store) Open(ctx context.Context, saved *sessions.SavedSession) (r Ref, data []byte, found bool, err error) {
	data, l, ours := s.unpack(saved.Data)
	r = Ref{saved.Key, l}
	if !ours || l == nil {
		return r, data, ours, nil
	}

	user, err := s.lookupUser(ctx, l)
	if err != nil || user == nil {
		return r, nil, false, err
	}

	data, err = user.key.decrypt(data)
	return r, data, err == nil, err
}

// lookupUser returns the user of a session, or nil if the session has ended.
func (s *Store) lookupUser(ctx context.Context, l *link) (*user, error) {
	session, err := s.Users.Get(ctx, l.session)
	switch {
	case errors.Is(err, client.ErrNotFound):
		return nil, nil
	case err != nil:
		return nil, err
	case session.Ended != "":
		return nil, nil
	}
	return userOf(session, l)
}

// SaveRef replaces the data of a session. It does not change which user the session belongs to.
func (s *Store) SaveRef(ctx context.Context, r Ref, data []byte, expires time.Time) error {
	if r.link == nil {
		return s.Saved.PutSaved(ctx, r.key, s.Space.Pack(data), expires)
	}

	user, err := s.lookupUser(ctx, r.link)
	if err != nil {
		return err
	} else if user == nil {
		return errEnded
	}
	return s.saveEncrypted(ctx, user, r.key, data, expires)
}

// DropRef deletes a saved session and revokes the user session linked to it, if any.
func (s *Store) DropRef(ctx context.Context, r Ref) error {
	if r.link != nil {
		if _, err := s.Users.Revoke(ctx, r.link.session); err != nil {
			return err
		}
	}

	return ignoreNotFound(s.Saved.DeleteSaved(ctx, r.key))
}
