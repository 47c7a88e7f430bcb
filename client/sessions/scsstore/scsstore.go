// Package scsstore stores the sessions of github.com/alexedwards/scs in Holdfast.
//
//	manager := scs.New()
//	scsstore.Use(manager, c.Sessions(), &scsstore.Options{Namespace: "shop"})
//
// A session that was logged out or has expired cannot come back. scs saves the whole session at the end of every
// request. With most stores, a request that started before a logout and ends after it therefore restores the session.
// This store rejects that save, and the response has no cookie.
//
// [Options.UserKey] links sessions to users, who can then be logged out everywhere. RenewToken keeps a user's session, so
// a thief cannot escape a logout by renewing a stolen token.
//
// The cluster stores only the SHA-256 of a token. Do not set scs.SessionManager.HashTokenInStore.
package scsstore

import (
	"context"
	"errors"
	"iter"
	"net/http"
	"time"

	"github.com/alexedwards/scs/v2"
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
	ListSaved(ctx context.Context) iter.Seq2[*sessions.SavedSession, error]

	Create(ctx context.Context, userID string, opts *sessions.CreateOptions) (sessions.Tokens, error)
	Validate(ctx context.Context, token string, opts *sessions.ValidateOptions) (sessions.Validation, error)
	Get(ctx context.Context, id string) (*sessions.Session, error)
	Logout(ctx context.Context, token string, opts *sessions.LogoutOptions) (int, error)
	Revoke(ctx context.Context, id string) (bool, error)
}

// Store implements all store interfaces of scs. Methods without a context wait for at most client.Config.Timeout.
type Store struct {
	sessions Sessions
	store    webstore.Store
	manager  *scs.SessionManager
	opts     Options
}

var (
	_ scs.CtxStore         = (*Store)(nil)
	_ scs.IterableStore    = (*Store)(nil)
	_ scs.IterableCtxStore = (*Store)(nil)
)

// Options are the options of [Use] and [New].
type Options struct {
	// Namespace separates applications on the same cluster. An application cannot use, list or end sessions from another
	// namespace. Use the same namespace in all processes of an application. Applications without a namespace share their
	// sessions.
	Namespace string
	// UserKey links sessions to users. It is the key under which the session data holds the user id, as a string or a number. If the
	// manager's codec writes JSON, store ids above 2^53 as strings, because the codec would round them. For example, with the key
	// "user_id", a session belongs to alice after
	//
	//	manager.RenewToken(ctx)
	//	manager.Put(ctx, "user_id", "alice")
	//
	// Such a session appears in [sessions.Service.List], and is revoked by RevokeUser and EraseUser. Sessions without that key are
	// anonymous. Sessions saved before the application set UserKey remain anonymous until they are saved again.
	UserKey string
	// Describe can add details before the session of a user is created, such as the device or the user's session limits. It receives
	// the session data, so the login handler can pass the device by storing it there. The store overwrites Attributes and the bindings.
	Describe func(values map[string]any, opts *sessions.CreateOptions)
	// MaxStale allows the check whether a user's session was revoked to use a local cache; see [sessions.ValidateOptions]. By default,
	// every check queries the cluster.
	MaxStale time.Duration
}

// Use configures a manager to store its sessions in Holdfast. service is usually the result of client.Client.Sessions. If the manager
// has its own ErrorFunc, set it before you call Use; see [IgnoreLateCommits].
func Use(manager *scs.SessionManager, service Sessions, opts *Options) {
	s := New(service, opts)
	s.manager = manager

	manager.Store = s
	manager.ErrorFunc = IgnoreLateCommits(manager.ErrorFunc)
}

// New returns a store. Prefer [Use]: it also installs [IgnoreLateCommits]. Without that, a request gets status 500 if its
// session ends while the request is handled.
func New(service Sessions, opts *Options) *Store {
	s := &Store{sessions: service, manager: &scs.SessionManager{Codec: scs.GobCodec{}}}
	if opts != nil {
		s.opts = *opts
	}

	s.store = webstore.Store{
		Saved:         service,
		UserSpace:     space.New("scs users", s.opts.Namespace),
		ReplacedSpace: space.New("scs replaced", s.opts.Namespace),
		Logins:        new(singleflight.Group),
		MaxStale:      s.opts.MaxStale,
	}
	if s.opts.Namespace != "" {
		s.store.Space = space.New("scs", s.opts.Namespace)
	}
	if s.opts.UserKey != "" {
		s.store.Users = service
	}
	return s
}

// ErrorFunc is the type of scs.SessionManager.ErrorFunc.
type ErrorFunc func(http.ResponseWriter, *http.Request, error)

// IgnoreLateCommits returns an ErrorFunc that ignores the error if a session cannot be saved because it ended during the request.
// The response is then sent without a cookie, so that it cannot overwrite the cookie of a newer login. All other errors go to next.
func IgnoreLateCommits(next ErrorFunc) ErrorFunc {
	return func(w http.ResponseWriter, r *http.Request, err error) {
		if !errors.Is(err, client.ErrConflict) {
			next(w, r, err)
		}
	}
}

// FindCtx implements scs.CtxStore. It accepts only tokens, not the references that AllCtx returns.
func (s *Store) FindCtx(ctx context.Context, token string) ([]byte, bool, error) {
	if _, isRef := webstore.ParseRef(token); isRef {
		return nil, false, nil
	}

	session, err := s.store.Find(ctx, token)
	if err != nil || session == nil {
		return nil, false, err
	}
	if session.Origin == "" {
		return session.Data, true, nil
	}

	data, err := s.withOrigin(session)
	return data, err == nil, err
}

// CommitCtx implements scs.CtxStore. If the session has ended, the error is a client.ErrConflict; see IgnoreLateCommits.
func (s *Store) CommitCtx(ctx context.Context, token string, b []byte, expiry time.Time) error {
	// scs uses the references that AllCtx returns as tokens. A browser gains nothing from presenting a reference: scs first
	// calls FindCtx, which does not accept it.
	if ref, ok := webstore.ParseRef(token); ok {
		return s.store.SaveRef(ctx, ref, b, expiry)
	}

	login, b, err := s.login(b)
	if err != nil {
		return err
	}
	return s.store.Save(ctx, token, b, expiry, login)
}

// DeleteCtx implements scs.CtxStore.
func (s *Store) DeleteCtx(ctx context.Context, token string) error {
	if ref, ok := webstore.ParseRef(token); ok {
		return s.store.DropRef(ctx, ref)
	}
	if isRenewal() {
		return s.store.Replace(ctx, token)
	}
	return s.store.Drop(ctx, token)
}

// AllCtx implements scs.IterableCtxStore. The cluster does not know the tokens, so the result is keyed by references that begin
// with "sha256:". scs can change and end a session by its reference, but a reference cannot be used to log in.
func (s *Store) AllCtx(ctx context.Context) (map[string][]byte, error) {
	all := make(map[string][]byte)
	for saved, err := range s.sessions.ListSaved(ctx) {
		if err != nil {
			return nil, err
		}

		ref, data, found, err := s.store.Open(ctx, saved)
		if err != nil {
			return nil, err
		}
		if found {
			all[ref.String()] = data
		}
	}

	return all, nil
}

// Find implements scs.Store.
func (s *Store) Find(token string) ([]byte, bool, error) {
	return s.FindCtx(context.Background(), token)
}

// Commit implements scs.Store.
func (s *Store) Commit(token string, b []byte, expiry time.Time) error {
	return s.CommitCtx(context.Background(), token, b, expiry)
}

// Delete implements scs.Store.
func (s *Store) Delete(token string) error { return s.DeleteCtx(context.Background(), token) }

// All implements scs.IterableStore.
func (s *Store) All() (map[string][]byte, error) { return s.AllCtx(context.Background()) }
