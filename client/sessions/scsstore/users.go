package scsstore

import (
	"context"
	"fmt"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
)

// userConfig has the settings for sessions that belong to users.
type userConfig struct {
	key      string // key under which the session data holds the user id
	service  string // for sessions.Login.Service
	describe func(values map[string]any, login *sessions.Login)
}

// Users links sessions to users. The user id is read from the session data under key, and may be a string or a number. If the
// manager's codec writes JSON, store ids above 2^53 as strings, because the codec would round them. For example, with the key
// "user_id", a session belongs to alice after
//
//	manager.RenewToken(ctx)
//	manager.Put(ctx, "user_id", "alice")
//
// Such a session appears in Sessions.List, and is revoked by Sessions.RevokeUser and Sessions.EraseUser. Sessions without that key
// are anonymous. Sessions saved before the application used this option remain anonymous until they are saved again.
func Users(userSessions *sessions.Sessions, key string) Option {
	return func(s *Store) { s.store.Users, s.users.key = userSessions, key }
}

// Describe sets a function that fills in details of the Login before a user session is created, such as the device or the user's
// session limits. f receives the session data, so the login handler can pass the device to f by storing it there.
func Describe(f func(values map[string]any, login *sessions.Login)) Option {
	return func(s *Store) { s.users.describe = f }
}

// MaxStale allows the check for a revoked user session to use a local cache; see sessions.MaxStale. By default, every check
// queries the cluster.
func MaxStale(d time.Duration) Option {
	return func(s *Store) { s.store.MaxStale = d }
}

// SessionID returns the id under which the session of a request appears in Sessions.List. It is empty if the session
// belongs to no user, or was not saved since the user logged in. The manager must have been configured with Use.
//
//	id, err := scsstore.SessionID(ctx, manager)
//	if err == nil { // log the user out everywhere else
//		_, err = c.Sessions().RevokeUser(ctx, "alice", sessions.Except(id))
//	}
func SessionID(ctx context.Context, manager *scs.SessionManager) (string, error) {
	s, ok := manager.Store.(*Store)
	if !ok {
		return "", fmt.Errorf("scsstore: the manager has a %T instead of a *scsstore.Store", manager.Store)
	}
	return s.store.SessionID(ctx, manager.Token(ctx))
}

// login describes the login of the user in the session data b. It has no UserID if the session belongs to no user.
func (s *Store) login(b []byte) (sessions.Login, error) {
	if s.store.Users == nil {
		return sessions.Login{}, nil
	}

	deadline, values, err := s.manager.Codec.Decode(b)
	if err != nil {
		return sessions.Login{}, fmt.Errorf("scsstore: decode the session data: %w", err)
	}

	user := webstore.UserID(values[s.users.key])
	if user == "" {
		return sessions.Login{}, nil
	}

	login := sessions.Login{
		Service: s.users.service, IdleTimeout: sessions.NoIdleTimeout, AbsoluteTimeout: webstore.Timeout(time.Until(deadline)),
	}
	if s.manager.IdleTimeout > 0 {
		login.IdleTimeout = webstore.Timeout(s.manager.IdleTimeout)
	}
	if s.users.describe != nil {
		s.users.describe(values, &login)
	}

	login.UserID = user
	return login, nil
}
