// Package scsstore stores the sessions of github.com/alexedwards/scs in Holdfast.
//
//	manager := scs.New()
//	scsstore.Use(manager, c.Sessions().Saved(), scsstore.Namespace("shop"))
//
// A session that was logged out or has expired cannot come back. scs saves the whole session at the end of every
// request. With most stores, a request that started before a logout and ends after it therefore restores the session.
// This store rejects that save, and the response has no cookie.
//
// The Users option links sessions to users, who can then be logged out everywhere.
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

// Sessions is the storage of a Store. *sessions.Saved implements it.
type Sessions interface {
	Save(ctx context.Context, key sessions.SavedKey, data []byte, expires time.Time) error
	Find(ctx context.Context, token string) (data []byte, found bool, err error)
	Drop(ctx context.Context, key sessions.SavedKey) (bool, error)
	Scan(ctx context.Context) iter.Seq2[sessions.SavedSession, error]
}

// Store implements all store interfaces of scs. Methods without a context wait for at most client.Config.Timeout.
type Store struct {
	sessions Sessions
	store    webstore.Store
	manager  *scs.SessionManager
	users    userConfig
}

var (
	_ scs.CtxStore         = (*Store)(nil)
	_ scs.IterableStore    = (*Store)(nil)
	_ scs.IterableCtxStore = (*Store)(nil)
)

// Option is an option of Use and New.
type Option func(*Store)

// Namespace separates applications on the same cluster. An application cannot use, list or end sessions from another
// namespace. Use the same namespace in all processes of an application. Applications without a namespace share their
// sessions.
func Namespace(name string) Option {
	return func(s *Store) {
		if name != "" {
			s.store.Space = space.New("scs", name)
		}
		s.store.UserSpace = space.New("scs users", name)
		s.users.service = name
	}
}

// Use configures a manager to store its sessions in Holdfast. If the manager has its own ErrorFunc, set it before you
// call Use; see IgnoreLateCommits.
func Use(manager *scs.SessionManager, sessions Sessions, options ...Option) {
	s := New(sessions, options...)
	s.manager, manager.Store = manager, s
	manager.ErrorFunc = IgnoreLateCommits(manager.ErrorFunc)
}

// New returns a store. Prefer Use: it also installs IgnoreLateCommits. Without that, a request gets status 500 if its
// session ends while the request is handled.
func New(sessions Sessions, options ...Option) *Store {
	s := &Store{
		sessions: sessions, manager: &scs.SessionManager{Codec: scs.GobCodec{}},
		store: webstore.Store{
			Saved: sessions, UserSpace: space.New("scs users", ""), Logins: new(singleflight.Group),
		},
	}

	for _, o := range options {
		o(s)
	}
	return s
}

// ErrorFunc is the type of scs.SessionManager.ErrorFunc.
type ErrorFunc = func(http.ResponseWriter, *http.Request, error)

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
	return s.store.Find(ctx, token)
}

// CommitCtx implements scs.CtxStore. If the session has ended, the error is a client.ErrConflict; see IgnoreLateCommits.
func (s *Store) CommitCtx(ctx context.Context, token string, b []byte, expiry time.Time) error {
	// scs uses the references that AllCtx returns as tokens. A browser gains nothing from presenting a reference: scs first
	// calls FindCtx, which does not accept it.
	if ref, ok := webstore.ParseRef(token); ok {
		return s.store.SaveRef(ctx, ref, b, expiry)
	}

	login, err := s.login(b)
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
	return s.store.Drop(ctx, token)
}

// AllCtx implements scs.IterableCtxStore. The cluster does not know the tokens, so the result is keyed by references that begin
// with "sha256:". scs can change and end a session by its reference, but a reference cannot be used to log in.
func (s *Store) AllCtx(ctx context.Context) (map[string][]byte, error) {
	all := make(map[string][]byte)
	for saved, err := range s.sessions.Scan(ctx) {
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
