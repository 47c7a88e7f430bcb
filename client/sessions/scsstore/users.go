package scsstore

import (
	"context"
	"fmt"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
)

// users has the settings for sessions that belong to users.
type users struct {
	key      string // key under which the session data holds the user id
	service  string // for sessions.Login.Service
	describe func(values map[string]any, login *sessions.Login)
}

// Users makes sessions belong to users. key is the key of the session data that contains the user's id, a string or a
// number. If the manager's codec writes JSON, use strings for numbers above 2^53, because it would round them. For
// example, with the key "user_id", a session belongs to alice after
//
//	manager.RenewToken(ctx)
//	manager.Put(ctx, "user_id", "alice")
//
// Such a session appears in Sessions.List, and ends with Sessions.RevokeUser and Sessions.EraseUser. Sessions without
// that key belong to no user. Nor do sessions from before the application used this option, until they are saved again.
func Users(userSessions *sessions.Sessions, key string) Option {
	return func(s *Store) { s.store.Users, s.users.key = userSessions, key }
}

// Describe adds details to the session of a user, such as the device, or limits for the user. f gets the session data, in
// which the login handler can store the device, and changes the login.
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
