// Package gorillastore stores the sessions of github.com/gorilla/sessions in Holdfast.
//
//	store := gorillastore.New(c.Sessions().Saved(), []byte(key))
//	session, err := store.Get(r, "session")
//
// The cookie contains only the signed, random id of the session. The session's values are in the cluster.
//
// After a login, call Store.Renew. To log a user out, save the session with a negative MaxAge. A session that was logged
// out or has expired cannot come back, even if a request that loaded it earlier saves it afterwards.
//
// With Store.Users, sessions belong to users, who can then be logged out everywhere.
package gorillastore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/gorilla/securecookie"
	"github.com/gorilla/sessions"
	"golang.org/x/sync/singleflight"

	"github.com/holdfastdb/holdfast/client"
	holdfast "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/space"
)

// Sessions is the storage of a Store. *sessions.Saved implements it.
type Sessions interface {
	Save(ctx context.Context, key holdfast.SavedKey, data []byte, expires time.Time) error
	Find(ctx context.Context, token string) (data []byte, found bool, err error)
	Drop(ctx context.Context, key holdfast.SavedKey) (bool, error)
}

// Store implements sessions.Store. Change its fields before the first request.
type Store struct {
	// Options are the options of new sessions. If Options.MaxAge is positive, the cookie and the session expire that
	// many seconds after the last save. If it is 0, the cookie lasts until the browser closes, and the session expires
	// after DefaultMaxAge. If it is negative, saving the session ends it.
	Options sessions.Options
	// DefaultMaxAge is the number of seconds after which a session with a MaxAge of 0 expires. The default is one day.
	DefaultMaxAge int
	// Namespace separates applications on the same cluster. An application does not accept sessions from another
	// namespace, even if they have the same signing keys. Use the same namespace in all processes of an application.
	Namespace string
	// Codecs sign the id in the cookie. With an encryption key, they also encrypt it.
	Codecs []securecookie.Codec
	// Serializer encodes the values of a session. The default is securecookie.GobEncoder.
	Serializer securecookie.Serializer
	// IgnoreLateSaves makes Save return nil for a session that has ended since it was loaded. Otherwise Save returns a
	// client.ErrConflict. In both cases the session stays ended, and Save sets no cookie, so that it cannot overwrite the cookie of
	// a newer login. New sets this field to true.
	IgnoreLateSaves bool
	// Users, if set, links sessions to users. It is usually the result of client.Client.Sessions. The user id is read from
	// session.Values[UserKey], and may be a string or a number. A linked session appears in holdfast.Sessions.List, is revoked by
	// RevokeUser and EraseUser, and lasts at most 400 days from the login. Sessions without a user id are anonymous. Sessions saved
	// before the application set Users remain anonymous until they are saved again.
	Users   *holdfast.Sessions
	UserKey any
	// Describe fills in details of the Login before a user session is created, such as the device or the user's session limits. By
	// default nothing is added.
	Describe func(*http.Request, *holdfast.Login)
	// MaxStale allows the check for a revoked user session to use a local cache; see holdfast.MaxStale. If it is 0, every check
	// queries the cluster.
	MaxStale time.Duration

	sessions Sessions
	logins   singleflight.Group
}

var _ sessions.Store = (*Store)(nil)

const (
	// Defaults for Options.MaxAge and DefaultMaxAge, in seconds.
	maxAge        = 30 * 24 * 3600
	defaultMaxAge = 24 * 3600
)

// New returns a store with the default settings. keyPairs are pairs of a signing key and an encryption key for the
// cookie, newest pair first; see securecookie.CodecsFromPairs.
func New(saved Sessions, keyPairs ...[]byte) *Store {
	s := &Store{
		Options: sessions.Options{
			Path: "/", MaxAge: maxAge, Secure: true, HttpOnly: true, SameSite: http.SameSiteLaxMode,
		},
		DefaultMaxAge: defaultMaxAge, Codecs: securecookie.CodecsFromPairs(keyPairs...),
		Serializer: securecookie.GobEncoder{}, IgnoreLateSaves: true, sessions: saved,
	}

	for _, c := range s.Codecs {
		if c, ok := c.(*securecookie.SecureCookie); ok {
			c.MaxAge(0) // no limit here: the cluster knows when a session expires
		}
	}
	return s
}

// Get implements sessions.Store. All calls for one request return the same session.
func (s *Store) Get(r *http.Request, name string) (*sessions.Session, error) {
	return sessions.GetRegistry(r).Get(s, name)
}

// New implements sessions.Store. If the cookie is missing or invalid, or its session does not exist, New returns a new
// session, which gets a new id. So a browser can neither choose the id of a session nor cause an error.
func (s *Store) New(r *http.Request, name string) (*sessions.Session, error) {
	session := sessions.NewSession(s, name)
	options := s.Options
	session.Options = &options
	session.IsNew = true

	id, err := s.cookieID(r, name)
	if id == "" {
		return session, err
	}

	data, found, err := s.store().Find(r.Context(), token(name, id))
	if err != nil || !found {
		return session, err
	}

	if err := s.Serializer.Deserialize(data, &session.Values); err != nil {
		return session, fmt.Errorf("gorillastore: decode the values of session %q: %w", name, err)
	}

	session.ID = id
	session.IsNew = false
	return session, nil
}

// cookieID returns the id in the cookie of a session. It is empty if the cookie is missing or invalid.
func (s *Store) cookieID(r *http.Request, name string) (id string, err error) {
	cookie, err := r.Cookie(name)
	if err != nil {
		return "", nil //nolint:nilerr // the only error is a missing cookie
	}

	if err := securecookie.DecodeMulti(name, cookie.Value, &id, s.Codecs...); isKeyConfigError(err) {
		return "", fmt.Errorf("gorillastore: decode the cookie of session %q: %w", name, err)
	} else if err != nil {
		return "", nil //nolint:nilerr // an invalid cookie
	}
	return id, nil
}

// isKeyConfigError reports whether err is caused by the store's keys and not by the cookie.
func isKeyConfigError(err error) bool {
	var e securecookie.Error
	return errors.As(err, &e) && (e.IsUsage() || e.IsInternal())
}

// store returns a webstore.Store with the current settings, which the application may change after New.
func (s *Store) store() *webstore.Store {
	w := &webstore.Store{
		Saved: s.sessions, Space: space.New("gorilla", s.Namespace),
		UserSpace: space.New("gorilla users", s.Namespace), Logins: &s.logins, MaxStale: s.MaxStale,
	}

	if s.Users != nil {
		w.Users = s.Users
	}
	return w
}

// token returns the token under which a session is saved. It contains the session's name, because sessions with
// different names are independent.
func token(name, id string) string { return name + ":" + id }

// Renew saves a session under a new id and ends the old one. Call it instead of Save when a user logs in, to prevent session
// fixation.
//
// Call it only after the user has authenticated: unlike Save, it succeeds even for a session that has ended since it was
// loaded.
func (s *Store) Renew(r *http.Request, w http.ResponseWriter, session *sessions.Session) error {
	if err := s.end(r, session); err != nil {
		return err
	}
	return s.Save(r, w, session)
}

// SessionID returns the id under which a session appears in holdfast.Sessions.List. It is empty if the session belongs to
// no user, or was not saved since the user logged in.
//
//	id, err := store.SessionID(r, session)
//	if err == nil { // log the user out everywhere else
//		_, err = c.Sessions().RevokeUser(r.Context(), "alice", holdfast.Except(id))
//	}
func (s *Store) SessionID(r *http.Request, session *sessions.Session) (string, error) {
	return s.store().SessionID(r.Context(), token(session.Name(), session.ID))
}

// end ends a session in the cluster. If it is saved again in the same request, it gets a new id.
func (s *Store) end(r *http.Request, session *sessions.Session) error {
	id := session.ID
	if id == "" { // the session may exist, although it could not be loaded and the application ignored the error
		var err error
		if id, err = s.cookieID(r, session.Name()); id == "" {
			return err
		}
	}

	if err := s.store().Drop(r.Context(), token(session.Name(), id)); err != nil {
		return fmt.Errorf("gorillastore: end session %q: %w", session.Name(), err)
	}

	session.ID = ""
	return nil
}

// Save implements sessions.Store.
func (s *Store) Save(r *http.Request, w http.ResponseWriter, session *sessions.Session) error {
	if session.Options.MaxAge < 0 {
		if err := s.end(r, session); err != nil {
			return err
		}
		setCookie(w, session, "")
		return nil
	}

	if session.ID == "" {
		session.ID = newID()
	}

	data, err := s.Serializer.Serialize(session.Values)
	if err != nil {
		return fmt.Errorf("gorillastore: encode the values of session %q: %w", session.Name(), err)
	}

	age := time.Duration(cmp.Or(session.Options.MaxAge, s.DefaultMaxAge)) * time.Second
	err = s.store().Save(r.Context(), token(session.Name(), session.ID), data, time.Now().Add(age), s.login(r, session, age))
	switch {
	case s.IgnoreLateSaves && errors.Is(err, client.ErrConflict):
		return nil
	case err != nil:
		return fmt.Errorf("gorillastore: save session %q: %w", session.Name(), err)
	}

	text, err := securecookie.EncodeMulti(session.Name(), session.ID, s.Codecs...)
	if err != nil {
		return err
	}

	setCookie(w, session, text)
	return nil
}

// login describes the login of the session's user. It has no UserID if the session belongs to no user.
func (s *Store) login(r *http.Request, session *sessions.Session, age time.Duration) holdfast.Login {
	user := webstore.UserID(session.Values[s.UserKey])
	if s.Users == nil || user == "" {
		return holdfast.Login{}
	}

	login := holdfast.Login{Service: s.Namespace, IdleTimeout: webstore.Timeout(age), AbsoluteTimeout: webstore.MaxTimeout}
	if s.Describe != nil {
		s.Describe(r, &login)
	}

	login.UserID = user
	return login
}

// setCookie sets the session's cookie. It also disables caching of the response, so that a cache does not give the
// cookie to other users.
func setCookie(w http.ResponseWriter, session *sessions.Session, value string) {
	http.SetCookie(w, sessions.NewCookie(session.Name(), value, session.Options))
	w.Header().Set("Cache-Control", "no-store")
}

func newID() string {
	var b [32]byte
	_, _ = rand.Read(b[:]) // never fails: crypto/rand stops the process instead
	return base64.RawURLEncoding.EncodeToString(b[:])
}
