package scsstore

import (
	"context"
	"fmt"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/internal/webstore"
)

// SessionID returns the id under which the session of a request appears in [sessions.Service.List]. It is empty if the session
// belongs to no user, or was not saved since the user logged in. The manager must have been configured with Use.
//
//	id, err := scsstore.SessionID(ctx, manager)
//	if err == nil { // log the user out everywhere else
//		_, err = c.Sessions().RevokeUser(ctx, "alice", &sessions.RevokeUserOptions{Except: id})
//	}
func SessionID(ctx context.Context, manager *scs.SessionManager) (string, error) {
	s, ok := manager.Store.(*Store)
	if !ok {
		return "", fmt.Errorf("%w: the manager has a %T instead of a *scsstore.Store", client.ErrInvalid, manager.Store)
	}
	return s.store.SessionID(ctx, manager.Token(ctx))
}

// login describes the login of the user in the session data b, and returns the data to store. The login has no UserID if the session
// belongs to no user.
func (s *Store) login(b []byte) (login webstore.Login, data []byte, err error) {
	if s.store.Users == nil {
		return login, b, nil
	}

	deadline, values, err := s.manager.Codec.Decode(b)
	if err != nil {
		return login, nil, fmt.Errorf("%w: decode the session data: %w", client.ErrInvalid, err)
	}

	if origin, ok := values[originKey].(string); ok {
		login.Origin = webstore.Origin(origin)
		delete(values, originKey)
		if b, err = s.manager.Codec.Encode(deadline, values); err != nil {
			return login, nil, fmt.Errorf("%w: encode the session data: %w", client.ErrInvalid, err)
		}
	}

	login.UserID = webstore.UserID(values[s.opts.UserKey])
	if login.UserID == "" {
		return login, b, nil
	}

	opts := sessions.CreateOptions{
		Service: s.opts.Namespace, IdleTimeout: sessions.NoIdleTimeout, AbsoluteTimeout: webstore.Timeout(time.Until(deadline)),
	}
	if s.manager.IdleTimeout > 0 {
		opts.IdleTimeout = webstore.Timeout(s.manager.IdleTimeout)
	}
	if s.opts.Describe != nil {
		s.opts.Describe(values, &opts)
	}

	login.Options = opts
	return login, b, nil
}
