// Package webstore stores the sessions of web frameworks. It is the common part of packages scsstore and gorillastore.
//
// A session of the framework can belong to a user. It then has two parts:
//
//   - An ordinary session of the user. It is in the user's list of sessions. It ends when it is revoked, when the user is
//     logged out everywhere, or when the user is erased.
//   - The saved session with the framework's data. It is encrypted with a key that is an attribute of the first part.
//
// When the first part ends, for whatever reason, the saved session can no longer be used or read.
package webstore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/space"
)

// Saved stores the framework's sessions. *sessions.Service implements it.
type Saved interface {
	PutSaved(ctx context.Context, key sessions.SavedKey, data []byte, expiresAt time.Time) error
	GetSaved(ctx context.Context, token string) (*sessions.SavedSession, error)
	DeleteSaved(ctx context.Context, key sessions.SavedKey) error
}

// Users manages the sessions of users. *sessions.Service implements it.
type Users interface {
	Create(ctx context.Context, userID string, opts *sessions.CreateOptions) (sessions.Tokens, error)
	Validate(ctx context.Context, token string, opts *sessions.ValidateOptions) (sessions.Validation, error)
	Get(ctx context.Context, id string) (*sessions.Session, error)
	Logout(ctx context.Context, token string, opts *sessions.LogoutOptions) (int, error)
	Revoke(ctx context.Context, id string) (bool, error)
}

// Login describes the user session to create for a session of the framework. UserID is empty if that session belongs to no user.
type Login struct {
	UserID  string
	Options sessions.CreateOptions
	// Origin is what Find returned to the same request, if anything.
	Origin Origin
}

// Store stores the sessions of one application.
type Store struct {
	Saved Saved
	// Space tags the application's anonymous sessions, and UserSpace tags those that belong to users. The data of a user's session
	// is encrypted, and the separate tag makes older SDK versions, which cannot decrypt it, ignore the session.
	Space, UserSpace space.Space
	// ReplacedSpace tags the records of replaced tokens.
	ReplacedSpace space.Space
	// Users manages the user sessions. It is nil if the application does not link its sessions to users.
	Users Users
	// Logins deduplicates concurrent logins, keyed by token and user id.
	Logins *singleflight.Group
	// MaxStale is used for validations of users' sessions; see sessions.ValidateOptions.
	MaxStale time.Duration

	renewals renewals
}

// Session is a session that a request has loaded.
type Session struct {
	Data   []byte
	Origin Origin
	// Replaced means that the token was replaced within the grace period. The session has no data and cannot be saved, but Drop ends it.
	Replaced bool
}

// Find returns a session, or nil if there is no such session or it has ended. A token that was replaced before the grace period
// ends its user's session.
func (s *Store) Find(ctx context.Context, token string) (*Session, error) {
	data, l, found, err := s.find(ctx, token)
	switch {
	case err != nil:
		return nil, err
	case !found && s.Users == nil:
		return nil, nil
	case !found:
		return s.loadReplaced(ctx, token)
	case l == nil:
		return &Session{Data: data}, nil
	}

	user, err := s.validate(ctx, token, l)
	if err != nil || user == nil {
		return nil, err
	}

	if data, err = user.key.decrypt(data); err != nil {
		return nil, err
	}
	return &Session{Data: data, Origin: s.renewals.encode(origin{Token: token, Link: l.pack(nil)})}, nil
}

// find returns a saved session. The link is nil if the session belongs to no user. Otherwise, the data is encrypted.
func (s *Store) find(ctx context.Context, token string) (data []byte, l *link, found bool, err error) {
	saved, err := s.Saved.GetSaved(ctx, s.Space.Token(token))
	if err != nil {
		return nil, nil, false, ignoreNotFound(err)
	}
	data, l, found = s.unpack(saved.Data)
	return data, l, found, nil
}

// unpack splits a saved session. It returns false if the session belongs to another application.
func (s *Store) unpack(saved []byte) (data []byte, l *link, ours bool) {
	if data, ours = s.Space.Unpack(saved); ours {
		return data, nil, true
	}
	if data, ours = s.UserSpace.Unpack(saved); !ours || s.Users == nil {
		return nil, nil, false
	}

	l, data = decodeLink(data)
	return data, l, l != nil
}

// errEnded means that the user session has ended, so the framework session linked to it cannot be saved again.
var errEnded = fmt.Errorf("%w: the session of the user has ended", client.ErrConflict)

// SessionID returns the id of the user's session, or "" if the session belongs to no user.
func (s *Store) SessionID(ctx context.Context, token string) (string, error) {
	_, l, _, err := s.find(ctx, token)
	if err != nil || l == nil {
		return "", err
	}
	return l.session, nil
}

// currentUser returns the user of a session, or nil if the session belongs to no user. If the session of the user has ended,
// the error is errEnded. found is false if the session is not saved.
func (s *Store) currentUser(ctx context.Context, token string) (u *user, found bool, err error) {
	_, l, found, err := s.find(ctx, token)
	if err != nil || l == nil {
		return nil, found, err
	}

	if u, err = s.validate(ctx, token, l); err == nil && u == nil {
		err = errEnded
	}
	return u, true, err
}

// Save saves the data of a session. If login has a UserID, the session belongs to that user from now on. Save then
// creates the user's session if there is none. If the session has ended, the error is a client.ErrConflict.
func (s *Store) Save(ctx context.Context, token string, data []byte, expires time.Time, login Login) error {
	key := sessions.KeyOf(s.Space.Token(token))
	if s.Users == nil {
		return s.Saved.PutSaved(ctx, key, s.Space.Pack(data), expires)
	}

	u, found, err := s.currentUser(ctx, token)
	if err == nil && !found && login.Origin != "" {
		u, err = s.renew(ctx, token, login)
	}

	switch {
	case err != nil:
		return err
	case u != nil && u.id == login.UserID:
		return s.saveEncrypted(ctx, u, key, data, expires)
	case login.UserID == "":
		if u != nil {
			if err := s.logout(ctx, token, u.link); err != nil {
				return err
			}
		}
		return s.Saved.PutSaved(ctx, key, s.Space.Pack(data), expires)
	}

	// Concurrent requests from one web page may all save the session. Deduplicate them, so that only one user session is created.
	saved := false
	result, err, _ := s.Logins.Do(token+"\x00"+login.UserID, func() (any, error) {
		u, created, err := s.assignToUser(context.WithoutCancel(ctx), token, data, expires, login)
		saved = created
		return u, err
	})
	if err != nil || saved {
		return err
	}

	return s.saveEncrypted(ctx, result.(*user), key, data, expires)
}

// saveEncrypted saves the data of a session that belongs to a user.
func (s *Store) saveEncrypted(ctx context.Context, u *user, key sessions.SavedKey, data []byte, expires time.Time) error {
	return s.Saved.PutSaved(ctx, key, s.UserSpace.Pack(u.link.pack(u.key.encrypt(data))), expires)
}

// assignToUser assigns a session to a user. Unless the session already belongs to that user, assignToUser creates the user's
// session, saves the data and returns true.
func (s *Store) assignToUser(ctx context.Context, token string, data []byte, expires time.Time, login Login) (u *user, created bool, err error) {
	u, found, err := s.currentUser(ctx, token) // reload: a concurrent request may have changed the user
	if err != nil || (u != nil && u.id == login.UserID) {
		return u, false, err
	}

	key := sessions.KeyOf(s.Space.Token(token))
	if u != nil {
		err = s.logout(ctx, token, u.link)
	} else if !found {
		// Save an empty placeholder first, which fails if the session ended during the request. Without the check, a logged-out
		// user would get a new session.
		err = s.Saved.PutSaved(ctx, key, s.UserSpace.Pack(nil), expires)
	}

	if err != nil {
		return nil, false, err
	}
	if u, err = s.create(ctx, token, login); err != nil {
		return nil, false, err
	}
	if err := s.saveEncrypted(ctx, u, key, data, expires); err != nil {
		return nil, false, errors.Join(err, s.logout(ctx, token, u.link)) // the link was not saved, so the new user session is unreachable
	}

	return u, true, nil
}

// Drop deletes a saved session and logs out its user session, if any, even if the token was replaced. A missing session is not an error.
func (s *Store) Drop(ctx context.Context, token string) error {
	if s.Users != nil {
		_, l, found, err := s.find(ctx, token)
		if err == nil && !found {
			l, _, err = s.findReplaced(ctx, token)
		}
		if err == nil && l != nil {
			err = s.logout(ctx, token, l)
		}
		if err != nil {
			return err
		}
	}

	return ignoreNotFound(s.Saved.DeleteSaved(ctx, sessions.KeyOf(s.Space.Token(token))))
}

func ignoreNotFound(err error) error {
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return err
}
