// Package gorillastore stores the sessions of github.com/gorilla/sessions in Holdfast.
//
//	store := gorillastore.New(c.Sessions(), [][]byte{signingKey}, &gorillastore.Options{Namespace: "blog"})
//	session, err := store.Get(r, "session")
//
// The cookie contains only the signed, random id of the session. The session's values are in the cluster.
//
// After a login, call [Store.Renew]. To log a user out, save the session with a negative MaxAge. A session that was logged
// out or has expired cannot come back, even if a request that loaded it earlier saves it afterwards.
//
// With [Options.UserKey], sessions belong to users, who can then be logged out everywhere.
package gorillastore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"net/http"
	"time"

	"github.com/gorilla/securecookie"
	gorilla "github.com/gorilla/sessions"
	"golang.org/x/sync/singleflight"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/space"
)

// Sessions is the part of [sessions.Service] that a Store uses. The methods for users are called only with [Options.UserKey].
type Sessions interface {
	PutSaved(ctx context.Context, key sessions.SavedKey, data []byte, expiresAt time.Time) error
	GetSaved(ctx context.Context, token string) (*sessions.SavedSession, error)
	DeleteSaved(ctx context.Context, key sessions.SavedKey) error

	Create(ctx context.Context, userID string, opts *sessions.CreateOptions) (sessions.Tokens, error)
	Validate(ctx context.Context, token string, opts *sessions.ValidateOptions) (sessions.Validation, error)
	Get(ctx context.Context, id string) (*sessions.Session, error)
	Logout(ctx context.Context, token string, opts *sessions.LogoutOptions) (int, error)
	Revoke(ctx context.Context, id string) (bool, error)
}

// Options are the options of [New].
type Options struct {
	// Domain, Path and SameSite are the attributes of the cookie. The defaults are this host only, Path=/ and SameSite=Lax.
	Domain   string
	Path     string
	SameSite http.SameSite
	// Insecure omits the cookie's attribute Secure, for development without TLS.
	Insecure bool
	// AllowScripts omits the cookie's attribute HttpOnly, so that scripts can read it.
	AllowScripts bool
	// MaxAge is the initial MaxAge of each session, rounded up to seconds. The default is 30 days.
	//
	// If a session's MaxAge is positive, the cookie and the session expire that long after the last save. If it is 0, the cookie lasts
	// until the browser closes, and the session expires after DefaultMaxAge. If it is negative, saving the session ends it.
	MaxAge *time.Duration
	// DefaultMaxAge is the time after which a session with a MaxAge of 0 expires. The default is one day.
	DefaultMaxAge time.Duration
	// Namespace separates applications on the same cluster. An application does not accept sessions from another
	// namespace, even if they have the same signing keys. Use the same namespace in all processes of an application.
	Namespace string
	// Serializer encodes the values of a session. The default is securecookie.GobEncoder.
	Serializer securecookie.Serializer
	// ReportLateSaves makes Save return a client.ErrConflict for a session that has ended since it was loaded. By default, Save returns
	// nil. In both cases the session stays ended, and Save sets no cookie, so that it cannot overwrite the cookie of a newer login.
	ReportLateSaves bool
	// UserKey links sessions to users. The user id is read from session.Values[UserKey], and may be a string or a number. A linked
	// session appears in [sessions.Service.List], is revoked by RevokeUser and EraseUser, and lasts at most 400 days from the login.
	// Sessions without a user id are anonymous. Sessions saved before the application set UserKey remain anonymous until they are
	// saved again.
	UserKey any
	// Describe can add details before the session of a user is created, such as the device or the user's session limits. The store
	// overwrites Attributes and the bindings.
	Describe func(r *http.Request, opts *sessions.CreateOptions)
	// MaxStale allows the check whether a user's session was revoked to use a local cache; see [sessions.ValidateOptions]. By default,
	// every check queries the cluster.
	MaxStale time.Duration
}

// Store implements [gorilla.Store]. It is safe for concurrent use.
type Store struct {
	opts   Options
	cookie gorilla.Options
	codecs []securecookie.Codec
	store  *webstore.Store
}

var _ gorilla.Store = (*Store)(nil)

// New returns a store. service is usually the result of client.Client.Sessions. keyPairs are pairs of a signing key and an optional
// encryption key for the cookie, newest pair first; see [securecookie.CodecsFromPairs].
func New(service Sessions, keyPairs [][]byte, opts *Options) *Store {
	var o Options
	if opts != nil {
		o = *opts
	}
	o.DefaultMaxAge = cmp.Or(o.DefaultMaxAge, 24*time.Hour)
	if o.Serializer == nil {
		o.Serializer = securecookie.GobEncoder{}
	}

	maxAge := cmp.Or(o.MaxAge, new(30*24*time.Hour))
	cookie := gorilla.Options{
		Domain:   o.Domain,
		Path:     cmp.Or(o.Path, "/"),
		MaxAge:   int(math.Ceil(maxAge.Seconds())),
		Secure:   !o.Insecure,
		HttpOnly: !o.AllowScripts,
		SameSite: cmp.Or(o.SameSite, http.SameSiteLaxMode),
	}

	codecs := securecookie.CodecsFromPairs(keyPairs...)
	for _, c := range codecs {
		if c, ok := c.(*securecookie.SecureCookie); ok {
			c.MaxAge(0) // no limit here: the cluster knows when a session expires
		}
	}

	store := &webstore.Store{
		Saved:         service,
		Space:         space.New("gorilla", o.Namespace),
		UserSpace:     space.New("gorilla users", o.Namespace),
		ReplacedSpace: space.New("gorilla replaced", o.Namespace),
		Logins:        new(singleflight.Group),
		MaxStale:      o.MaxStale,
	}
	if o.UserKey != nil {
		store.Users = service
	}
	return &Store{opts: o, cookie: cookie, codecs: codecs, store: store}
}

// Get implements gorilla.Store. All calls for one request return the same session.
func (s *Store) Get(r *http.Request, name string) (*gorilla.Session, error) {
	return gorilla.GetRegistry(r).Get(s, name)
}

// New implements gorilla.Store. If the cookie is missing or invalid, or its session does not exist, New returns a new
// session, which gets a new id. So a browser can neither choose the id of a session nor cause an error.
func (s *Store) New(r *http.Request, name string) (*gorilla.Session, error) {
	session := gorilla.NewSession(s, name)
	options := s.cookie
	session.Options = &options
	session.IsNew = true

	id, err := s.cookieID(r, name)
	if id == "" {
		return session, err
	}

	loaded, err := s.store.Find(r.Context(), token(name, id))
	if err != nil || loaded == nil {
		return session, err
	}

	if loaded.Replaced { // keep the id, so that saving the session does not overwrite the cookie of its successor
		session.ID = id
		*originOf(r, session) = loaded.Origin
		return session, nil
	}

	if err := s.opts.Serializer.Deserialize(loaded.Data, &session.Values); err != nil {
		return session, fmt.Errorf("%w: decode the values of session %q: %w", client.ErrInvalid, name, err)
	}

	session.ID = id
	session.IsNew = false
	if loaded.Origin != "" {
		*originOf(r, session) = loaded.Origin
	}
	return session, nil
}

// cookieID returns the id in the cookie of a session. It is empty if the cookie is missing or invalid.
func (s *Store) cookieID(r *http.Request, name string) (id string, err error) {
	cookie, err := r.Cookie(name)
	if err != nil {
		return "", nil //nolint:nilerr // the only error is a missing cookie
	}

	if err := securecookie.DecodeMulti(name, cookie.Value, &id, s.codecs...); isKeyConfigError(err) {
		return "", fmt.Errorf("%w: decode the cookie of session %q: %w", client.ErrInvalid, name, err)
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

// token returns the token under which a session is saved. It contains the session's name, because sessions with
// different names are independent.
func token(name, id string) string { return name + ":" + id }

// Renew saves a session under a new id and invalidates the old one. Call it instead of Save when a user logs in, to prevent session
// fixation, and when the user's privileges change.
//
// If the session belongs to the same user as before (see [Options.UserKey]), the old cookie can still log it out, and Renew treats a
// session that has ended since it was loaded as Save does.
func (s *Store) Renew(r *http.Request, w http.ResponseWriter, session *gorilla.Session) error {
	if session.ID == "" || session.Options.MaxAge < 0 {
		if err := s.end(r, session); err != nil {
			return err
		}
		return s.Save(r, w, session)
	}

	if err := s.store.Replace(r.Context(), token(session.Name(), session.ID)); err != nil {
		return fmt.Errorf("gorillastore: renew session %q: %w", session.Name(), err)
	}

	session.ID = ""
	return s.Save(r, w, session)
}

// SessionID returns the id under which a session appears in [sessions.Service.List]. It is empty if the session belongs to
// no user, or was not saved since the user logged in.
//
//	id, err := store.SessionID(r, session)
//	if err == nil { // log the user out everywhere else
//		_, err = c.Sessions().RevokeUser(r.Context(), "alice", &sessions.RevokeUserOptions{Except: id})
//	}
func (s *Store) SessionID(r *http.Request, session *gorilla.Session) (string, error) {
	return s.store.SessionID(r.Context(), token(session.Name(), session.ID))
}

// end ends a session in the cluster. If it is saved again in the same request, it gets a new id.
func (s *Store) end(r *http.Request, session *gorilla.Session) error {
	id := session.ID
	if id == "" { // the session may exist, although it could not be loaded and the application ignored the error
		var err error
		if id, err = s.cookieID(r, session.Name()); id == "" {
			return err
		}
	}

	if err := s.store.Drop(r.Context(), token(session.Name(), id)); err != nil {
		return fmt.Errorf("gorillastore: end session %q: %w", session.Name(), err)
	}

	session.ID = ""
	*originOf(r, session) = ""
	return nil
}

// Save implements gorilla.Store.
func (s *Store) Save(r *http.Request, w http.ResponseWriter, session *gorilla.Session) error {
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

	data, err := s.opts.Serializer.Serialize(session.Values)
	if err != nil {
		return fmt.Errorf("%w: encode the values of session %q: %w", client.ErrInvalid, session.Name(), err)
	}

	age := cmp.Or(time.Duration(session.Options.MaxAge)*time.Second, s.opts.DefaultMaxAge)
	err = s.store.Save(r.Context(), token(session.Name(), session.ID), data, time.Now().Add(age), s.login(r, session, age))
	switch {
	case !s.opts.ReportLateSaves && errors.Is(err, client.ErrConflict):
		return nil
	case err != nil:
		return fmt.Errorf("gorillastore: save session %q: %w", session.Name(), err)
	}

	text, err := securecookie.EncodeMulti(session.Name(), session.ID, s.codecs...)
	if err != nil {
		return fmt.Errorf("%w: encode the cookie of session %q: %w", client.ErrInvalid, session.Name(), err)
	}

	setCookie(w, session, text)
	return nil
}

// login describes the login of the session's user. It has no UserID if the session belongs to no user.
func (s *Store) login(r *http.Request, session *gorilla.Session, age time.Duration) webstore.Login {
	if s.store.Users == nil {
		return webstore.Login{}
	}

	origin := *originOf(r, session)
	user := webstore.UserID(session.Values[s.opts.UserKey])
	if user == "" {
		return webstore.Login{Origin: origin}
	}

	opts := sessions.CreateOptions{Service: s.opts.Namespace, IdleTimeout: webstore.Timeout(age), AbsoluteTimeout: webstore.MaxTimeout}
	if s.opts.Describe != nil {
		s.opts.Describe(r, &opts)
	}
	return webstore.Login{UserID: user, Options: opts, Origin: origin}
}

// setCookie sets the session's cookie. It also disables caching of the response, so that a cache does not give the
// cookie to other users.
func setCookie(w http.ResponseWriter, session *gorilla.Session, value string) {
	http.SetCookie(w, gorilla.NewCookie(session.Name(), value, session.Options))
	w.Header().Set("Cache-Control", "no-store")
}

func newID() string {
	var b [32]byte
	_, _ = rand.Read(b[:]) // never fails: crypto/rand stops the process instead
	return base64.RawURLEncoding.EncodeToString(b[:])
}
