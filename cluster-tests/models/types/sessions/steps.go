package sessions

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// read is one step of a read-only client.
func (c *clientGroup) read(proc *models.Process) (err error) {
	for range c.queriesPerStep {
		if err = c.randomQuery(proc); err != nil {
			return err
		}
	}
	return nil
}

func (c *clientGroup) randomQuery(proc *models.Process) error {
	names := c.users()
	user := names[proc.Rand.IntN(len(names))]

	sess := c.pick(proc, user)
	switch n := proc.Rand.IntN(20); {
	case sess == nil || n < 3:
		return c.list(proc, user)
	case n < 5:
		return c.history(proc, user)
	case n < 8:
		return c.get(proc, sess)
	case n < 10:
		if token, ok := forge(sess.tokens[0]); ok {
			return c.validate(proc, sess, token, true)
		}
	}

	return c.validate(proc, sess, pickToken(proc, sess.tokens), false)
}

// step is one step of a read-write client. It runs a random scenario.
func (c *clientGroup) step(proc *models.Process) error {
	switch proc.Rand.IntN(13) {
	case 0, 1, 2:
		names := c.independentUsers()
		return c.independentStep(proc, names[proc.Rand.IntN(len(names))])
	case 3, 11:
		return c.savedSessionStep(proc)
	case 4, 5:
		return c.roleStep(proc, evictUser)
	case 6:
		return c.roleStep(proc, rejectUser)
	case 7:
		if proc.Rand.IntN(3) == 0 {
			return c.reuseStolenToken(proc)
		}
		return c.roleStep(proc, shortLivedUser)
	case 8:
		if proc.Rand.IntN(2) == 0 {
			return c.logoutAcrossServices(proc)
		}
		return c.roleStep(proc, multiServiceUser)
	case 9:
		return c.roleStep(proc, deviceEvictUser)
	case 10:
		return c.roleStep(proc, deviceRejectUser)
	}

	switch proc.Rand.IntN(6) {
	case 0:
		return c.erase(proc)
	case 1:
		return c.revokeAllButNewest(proc)
	case 2:
		return c.logoutAfterRotations(proc)
	}
	return c.roleStep(proc, erasedUser)
}

// erase erases all data of a user and then tries to read the data back.
func (c *clientGroup) erase(proc *models.Process) error {
	user := c.userWithRole(erasedUser)
	ended, err := c.create(proc, user)
	if err != nil {
		return err
	}

	if err := c.revoke(proc, &clientSession{user: user, id: ended.Session}); err != nil { // so that the user has a history to erase
		return err
	}

	c.untrackOldest(user)
	sess := c.pick(proc, user)

	err = c.do(proc, Op{Kind: KindErase, User: user}, func(ctx context.Context, s *sessions.Service) (Response, error) {
		n, err := s.EraseUser(ctx, user)
		return Response{EndedCount: n}, err
	})
	if err != nil || sess == nil {
		return err
	}

	time.Sleep(time.Millisecond) // so that the recorded reads start strictly after the erasure returned
	if err := c.get(proc, sess); err != nil {
		return err
	}

	if err := c.validate(proc, sess, pickToken(proc, sess.tokens), false); err != nil {
		return err
	}
	return c.history(proc, user)
}

// logoutAcrossServices creates sessions of one login at two services, logs out of the whole login at the first, and
// tries to use the session at the second.
func (c *clientGroup) logoutAcrossServices(proc *models.Process) error {
	user := c.userWithRole(multiServiceUser)
	login := fmt.Sprint("login-", proc.Rand.IntN(loginCount))
	var created [2]Response
	for i := range created {
		var err error
		if created[i], err = c.createInLogin(proc, user, login); err != nil {
			return err
		}
	}

	first := &clientSession{user: user, id: created[0].Session, login: login}
	other := &clientSession{user: user, id: created[1].Session, login: login}
	time.Sleep(time.Millisecond) // so that the history shows the logout starting strictly after the logins returned
	if err := c.logoutWithOptions(proc, first, created[0].Token, sessions.LogoutOptions{WholeLogin: true}); err != nil {
		return err
	}

	time.Sleep(time.Millisecond)
	if err := c.validate(proc, other, created[1].Token, false); err != nil {
		return err
	}

	if err := c.get(proc, other); err != nil {
		return err
	}

	for range created {
		c.untrackOldest(user)
	}
	return c.list(proc, user)
}

// revokeAllButNewest revokes all sessions of a user except the newest, and validates that session. It uses a new user, because
// for an existing user an earlier command with an unknown outcome might still end the newest session.
func (c *clientGroup) revokeAllButNewest(proc *models.Process) error {
	user := c.unique("spared", proc)
	c.mu.Lock()
	c.oneOffUsers = append(c.oneOffUsers, user)
	c.mu.Unlock()

	if _, err := c.create(proc, user); err != nil {
		return err
	}

	newest, err := c.create(proc, user)
	if err != nil {
		return err
	}

	sess := &clientSession{user: user, id: newest.Session}
	if err := c.revokeUser(proc, sess, sess.id, ""); err != nil {
		return err
	}

	time.Sleep(time.Millisecond)
	return c.validate(proc, sess, newest.Token, false)
}

// logoutAfterRotations lets a thief rotate a session until it has forgotten its first tokens, and then logs out with one of them.
func (c *clientGroup) logoutAfterRotations(proc *models.Process) error {
	user := c.userWithRole(stolenUser)
	owner, err := c.create(proc, user)
	if err != nil {
		return err
	}

	c.untrackOldest(user)
	sess := &clientSession{user: user, id: owner.Session}
	thief := owner
	for i := 0; i <= maxRememberedTokens/2 && thief.Token != ""; i++ { // each rotation replaces two tokens
		if thief, err = c.rotateTokens(proc, sess, thief.Token, thief.Refresh); err != nil {
			return err
		}
	}

	return c.logoutWithOptions(proc, sess, pickToken(proc, []string{owner.Refresh, owner.Token}), sessions.LogoutOptions{})
}

// reuseStolenToken uses a stolen refresh token whose grace period has ended, which ends the session. If no such token
// exists yet, it exchanges a token and keeps the old one for a later step.
func (c *clientGroup) reuseStolenToken(proc *models.Process) error {
	sess, enough := c.takeStolenToken()
	switch {
	case sess != nil:
		_, err := c.exchange(proc, sess, sess.refresh[0])
		return err
	case enough:
		return c.roleStep(proc, shortLivedUser)
	}

	user := c.userWithRole(stolenUser)
	first, err := c.create(proc, user)
	if err != nil || first.Refresh == "" {
		return err
	}

	c.untrackOldest(user)
	sess = &clientSession{user: user, id: first.Session, refresh: []string{first.Refresh}}
	thief, err := c.exchange(proc, sess, first.Refresh)
	if err != nil {
		return err
	}

	// A rotation must not hide the theft.
	if thief.Token != "" && proc.Rand.IntN(2) == 0 {
		if _, err := c.rotateTokens(proc, sess, thief.Token, thief.Refresh); err != nil {
			return err
		}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.stolen = append(c.stolen, stolenToken{sess, time.Now()})
	return nil
}

// takeStolenToken dequeues the oldest stolen token and returns its session, or nil if no token's grace period has ended yet. It also
// reports whether the queue still has maxTracked tokens, so that no more are needed.
func (c *clientGroup) takeStolenToken() (sess *clientSession, enough bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if len(c.stolen) > 0 && time.Since(c.stolen[0].exchangedAt) > reuseDelay {
		sess = c.stolen[0].clientSession
		c.stolen = c.stolen[1:]
	}
	return sess, len(c.stolen) >= maxTracked
}

// independentStep runs a random operation on a session of an independent user, which porcupine can check.
func (c *clientGroup) independentStep(proc *models.Process, user string) error {
	sess := c.pick(proc, user)
	switch n := proc.Rand.IntN(10); {
	case sess == nil || n < 2:
		return c.login(proc, user)
	case n < 7:
		return c.validate(proc, sess, sess.tokens[0], false)
	case n < 8:
		return c.get(proc, sess)
	case n < 9:
		return c.revoke(proc, sess)
	default:
		return c.logout(proc, sess, sess.tokens[0], false)
	}
}

// roleStep runs a random operation on the sessions of the user with the given role.
func (c *clientGroup) roleStep(proc *models.Process, role string) error {
	user := c.userWithRole(role)
	sess := c.pick(proc, user)
	switch n := proc.Rand.IntN(100); {
	case sess == nil || n < 15:
		err := c.login(proc, user)
		if role == deviceEvictUser || role == deviceRejectUser { // list even after a rejected login, to check the device limit
			return c.list(proc, user)
		}
		return err
	case n < 22 && role != shortLivedUser:
		return c.list(proc, user)
	case n < 55:
		return c.validate(proc, sess, pickToken(proc, sess.tokens), false)
	case n < 72 && len(sess.refresh) > 0:
		return c.refresh(proc, sess)
	case n < 76:
		return c.rotate(proc, sess)
	case n < 80 || (role == multiServiceUser && n < 85):
		token := pickToken(proc, sess.tokens)
		if len(sess.refresh) > 0 && proc.Rand.IntN(3) == 0 {
			token = pickToken(proc, sess.refresh)
		}
		return c.logout(proc, sess, token, proc.Rand.IntN(3) == 0)
	case n < 84:
		return c.revoke(proc, sess)
	case n < 87:
		switch proc.Rand.IntN(3) {
		case 0:
			return c.revokeUser(proc, sess, sess.id, "")
		case 1:
			return c.revokeUser(proc, sess, "", sess.login)
		}
		return c.revokeUser(proc, sess, "", "")
	case n < 89:
		return c.history(proc, user)
	case n < 92:
		return c.get(proc, sess)
	default:
		return c.setAttribute(proc, sess)
	}
}

func (c *clientGroup) refresh(proc *models.Process, sess *clientSession) error {
	_, err := c.exchange(proc, sess, pickToken(proc, sess.refresh))
	return err
}

func (c *clientGroup) exchange(proc *models.Process, sess *clientSession, token string) (Response, error) {
	return c.doWithResponse(proc, Op{Kind: KindRefresh, User: sess.user, Session: sess.id, Token: token}, func(ctx context.Context, s *sessions.Service) (Response, error) {
		t, err := s.Refresh(ctx, token, nil)
		return tokensResponse(t), err
	})
}

// rotateTokens rotates a session. refresh may be empty.
func (c *clientGroup) rotateTokens(proc *models.Process, sess *clientSession, token, refresh string) (Response, error) {
	in := Op{Kind: KindRotate, User: sess.user, Session: sess.id, Token: token, Refresh: refresh}
	return c.doWithResponse(proc, in, func(ctx context.Context, s *sessions.Service) (Response, error) {
		t, err := s.Rotate(ctx, token, &sessions.RotateOptions{RefreshToken: refresh})
		return tokensResponse(t), err
	})
}

func (c *clientGroup) rotate(proc *models.Process, sess *clientSession) error {
	var refresh string
	if proc.Rand.IntN(4) > 0 {
		refresh = pickToken(proc, sess.refresh)
	}

	out, err := c.rotateTokens(proc, sess, pickToken(proc, sess.tokens), refresh)
	if err != nil || out.Refresh == "" || len(sess.refresh) == 0 {
		return err
	}

	time.Sleep(time.Millisecond)
	return c.refresh(proc, sess) // sess is a copy, so its refresh token predates the rotation and must be rejected
}

func (c *clientGroup) logout(proc *models.Process, sess *clientSession, token string, everywhere bool) error {
	switch {
	case everywhere:
		return c.logoutWithOptions(proc, sess, token, sessions.LogoutOptions{Everywhere: true})
	case sess.login != "" && proc.Rand.IntN(3) > 0:
		return c.logoutWithOptions(proc, sess, token, sessions.LogoutOptions{WholeLogin: true})
	}
	return c.logoutWithOptions(proc, sess, token, sessions.LogoutOptions{})
}

// logoutWithOptions logs out the token's session, and any other sessions that opts selects.
func (c *clientGroup) logoutWithOptions(proc *models.Process, sess *clientSession, token string, opts sessions.LogoutOptions) error {
	in := Op{Kind: KindLogout, User: sess.user, Session: sess.id, Token: token, Everywhere: opts.Everywhere}
	if opts.WholeLogin {
		in.WholeLogin = true
		in.Login = sess.login
	}

	return c.do(proc, in, func(ctx context.Context, s *sessions.Service) (Response, error) {
		n, err := s.Logout(ctx, token, &opts)
		return Response{EndedCount: n}, err
	})
}

func (c *clientGroup) revoke(proc *models.Process, sess *clientSession) error {
	return c.do(proc, Op{Kind: KindRevoke, User: sess.user, Session: sess.id}, func(ctx context.Context, s *sessions.Service) (Response, error) {
		found, err := s.Revoke(ctx, sess.id)
		out := Response{}
		if found {
			out.EndedCount = 1
		}
		return out, err
	})
}

// revokeUser ends the sessions of a user: all of them, all except one, or those of one login.
func (c *clientGroup) revokeUser(proc *models.Process, sess *clientSession, except, login string) error {
	in := Op{Kind: KindRevokeUser, User: sess.user, Except: except, Login: login}
	opts := &sessions.RevokeUserOptions{Except: except, Login: login}
	return c.do(proc, in, func(ctx context.Context, s *sessions.Service) (Response, error) {
		n, err := s.RevokeUser(ctx, sess.user, opts)
		return Response{EndedCount: n}, err
	})
}

// setAttribute changes an attribute, usually as a compare-and-set on the last version that clients saw.
func (c *clientGroup) setAttribute(proc *models.Process, sess *clientSession) error {
	in := Op{Kind: KindSet, User: sess.user, Session: sess.id, Value: c.unique("value", proc)}
	opts := &sessions.UpdateAttributesOptions{}
	if proc.Rand.IntN(3) > 0 {
		in.Version = &sess.version
		opts.IfVersion = &sess.version
	}

	return c.do(proc, in, func(ctx context.Context, s *sessions.Service) (Response, error) {
		a, err := s.UpdateAttributes(ctx, sess.id, map[string]any{attributeName: in.Value}, opts)
		out := Response{Session: sess.id, Value: in.Value}
		if err == nil {
			out.Version = a.Version
		}
		return out, err
	})
}

func (c *clientGroup) save(proc *models.Process, token string) error {
	value := c.unique("data", proc)
	return c.do(proc, Op{Kind: KindSave, Token: token, Value: value}, func(ctx context.Context, s *sessions.Service) (Response, error) {
		return Response{}, s.PutSaved(ctx, sessions.KeyOf(token), []byte(value), time.Now().Add(longTTL))
	})
}

// savedSessionStep imitates a web framework's session store: it finds, saves or deletes a saved session. Other clients may
// keep using the token after the deletion.
func (c *clientGroup) savedSessionStep(proc *models.Process) error {
	c.mu.Lock()
	if len(c.saved) == 0 || proc.Rand.IntN(6) == 0 {
		c.next++
		c.saved = append(c.saved, &savedToken{token: proc.Name + time.Now().Format(time.RFC3339Nano)})
		c.saved = c.saved[max(0, len(c.saved)-maxTracked):]
	}

	token := c.saved[proc.Rand.IntN(len(c.saved))].token
	c.mu.Unlock()

	switch n := proc.Rand.IntN(10); {
	case n < 3:
		return c.find(proc, token)
	case n < 4: // use a private token, which no other client can delete, so the read must find it
		own := c.unique("own", proc)
		if err := c.save(proc, own); err != nil {
			return err
		}
		time.Sleep(time.Millisecond)
		return c.find(proc, own)
	case n < 8:
		return c.save(proc, token)
	default:
		return c.do(proc, Op{Kind: KindDrop, Token: token}, func(ctx context.Context, s *sessions.Service) (Response, error) {
			err := s.DeleteSaved(ctx, sessions.KeyOf(token))
			if errors.Is(err, client.ErrNotFound) {
				return Response{}, nil
			}
			return Response{Found: err == nil}, err
		})
	}
}
