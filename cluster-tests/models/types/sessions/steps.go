package sessions

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// read is one step of a client that changes nothing.
func (c *clientGroup) read(by *models.Process) (err error) {
	for range c.burst {
		if err = c.question(by); err != nil {
			return err
		}
	}
	return nil
}

func (c *clientGroup) question(by *models.Process) error {
	names := c.users()
	user := names[by.Rand.IntN(len(names))]

	p := c.pick(by, user)
	switch n := by.Rand.IntN(20); {
	case p == nil || n < 3:
		return c.list(by, user)
	case n < 5:
		return c.history(by, user)
	case n < 8:
		return c.get(by, p)
	case n < 10:
		if token, ok := forge(p.tokens[0]); ok {
			return c.validate(by, p, token, true)
		}
	}

	return c.validate(by, p, one(by, p.tokens), false)
}

// step is one step of a client.
func (c *clientGroup) step(by *models.Process) error {
	switch by.Rand.IntN(13) {
	case 0, 1, 2:
		names := c.loners()
		return c.alone(by, names[by.Rand.IntN(len(names))])
	case 3, 11:
		return c.framework(by)
	case 4, 5:
		return c.shared(by, evictUser)
	case 6:
		return c.shared(by, refuseUser)
	case 7:
		if by.Rand.IntN(3) == 0 {
			return c.steal(by)
		}
		return c.shared(by, briefUser)
	case 8:
		if by.Rand.IntN(2) == 0 {
			return c.leave(by)
		}
		return c.shared(by, groupUser)
	case 9:
		return c.shared(by, movingUser)
	case 10:
		return c.shared(by, settled)
	}

	switch by.Rand.IntN(6) {
	case 0:
		return c.erase(by)
	case 1:
		return c.spare(by)
	}
	return c.shared(by, erasedUser)
}

// erase erases all data of a user and then looks for it.
func (c *clientGroup) erase(by *models.Process) error {
	user := c.named(erasedUser)
	ended, err := c.begin(by, user)
	if err != nil {
		return err
	}

	if err := c.revoke(by, &pass{user: user, id: ended.Session}); err != nil { // so that the user has a history to erase
		return err
	}

	c.forget(user)
	p := c.pick(by, user)

	err = c.do(by, Op{Kind: KindErase, User: user}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		n, err := s.EraseUser(ctx, user)
		return Answer{N: n}, err
	})
	if err != nil || p == nil {
		return err
	}

	time.Sleep(time.Millisecond)
	if err := c.get(by, p); err != nil {
		return err
	}

	if err := c.validate(by, p, one(by, p.tokens), false); err != nil {
		return err
	}
	return c.history(by, user)
}

// leave begins one login at two services, logs out of the whole login at the first, and tries to use the session at the
// second.
func (c *clientGroup) leave(by *models.Process) error {
	user := c.named(groupUser)
	login := fmt.Sprint("login-", by.Rand.IntN(logins))
	var there [2]Answer
	for i := range there {
		var err error
		if there[i], err = c.beginAt(by, user, login); err != nil {
			return err
		}
	}

	here := &pass{user: user, id: there[0].Session, login: login}
	other := &pass{user: user, id: there[1].Session, login: login}
	time.Sleep(time.Millisecond) // so that by the recorded times, the logins returned before the logout
	if err := c.logoutOf(by, here, there[0].Token, sessions.WholeLogin); err != nil {
		return err
	}

	time.Sleep(time.Millisecond)
	if err := c.validate(by, other, there[1].Token, false); err != nil {
		return err
	}

	if err := c.get(by, other); err != nil {
		return err
	}

	for range there {
		c.forget(user)
	}
	return c.list(by, user)
}

// spare ends all sessions of a user except the newest. The user is new: for any other, an earlier command of unknown
// outcome might end this session too.
func (c *clientGroup) spare(by *models.Process) error {
	user := c.unique("spared", by)
	c.mu.Lock()
	c.spared = append(c.spared, user)
	c.mu.Unlock()

	if _, err := c.begin(by, user); err != nil {
		return err
	}

	newest, err := c.begin(by, user)
	if err != nil {
		return err
	}

	p := &pass{user: user, id: newest.Session}
	if err := c.revokeUser(by, p, p.id, ""); err != nil {
		return err
	}

	time.Sleep(time.Millisecond)
	return c.validate(by, p, newest.Token, false)
}

// steal uses a stolen refresh token whose grace period has ended, which ends the session. If there is none yet, it exchanges a
// token for later.
func (c *clientGroup) steal(by *models.Process) error {
	p, enough := c.takeStolenToken()
	switch {
	case p != nil:
		_, err := c.exchange(by, p, p.refresh[0])
		return err
	case enough:
		return c.shared(by, briefUser)
	}

	user := c.named(stolenUser)
	first, err := c.begin(by, user)
	if err != nil || first.Refresh == "" {
		return err
	}

	c.forget(user)
	p = &pass{user: user, id: first.Session, refresh: []string{first.Refresh}}
	if _, err = c.exchange(by, p, first.Refresh); err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.stolen = append(c.stolen, theft{p, time.Now()})
	return nil
}

// takeStolenToken removes the oldest stolen token whose grace period has ended and returns it, or nil. It also reports whether enough
// tokens were stolen.
func (c *clientGroup) takeStolenToken() (p *pass, enough bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if len(c.stolen) > 0 && time.Since(c.stolen[0].at) > graceOver {
		p = c.stolen[0].pass
		c.stolen = c.stolen[1:]
	}
	return p, len(c.stolen) >= mostKnown
}

// alone does a random operation that porcupine can check.
func (c *clientGroup) alone(by *models.Process, user string) error {
	p := c.pick(by, user)
	switch n := by.Rand.IntN(10); {
	case p == nil || n < 2:
		return c.login(by, user)
	case n < 7:
		return c.validate(by, p, p.tokens[0], false)
	case n < 8:
		return c.get(by, p)
	case n < 9:
		return c.revoke(by, p)
	default:
		return c.logout(by, p, p.tokens[0], false)
	}
}

// shared does a random operation on a user's sessions.
func (c *clientGroup) shared(by *models.Process, role string) error {
	user := c.named(role)
	p := c.pick(by, user)
	switch n := by.Rand.IntN(100); {
	case p == nil || n < 15:
		err := c.login(by, user)
		if role == movingUser || role == settled { // the user has or had reached its limit
			return c.list(by, user)
		}
		return err
	case n < 22 && role != briefUser:
		return c.list(by, user)
	case n < 55:
		return c.validate(by, p, one(by, p.tokens), false)
	case n < 72 && len(p.refresh) > 0:
		return c.refresh(by, p)
	case n < 76:
		return c.rotate(by, p)
	case n < 80 || (role == groupUser && n < 85):
		token := one(by, p.tokens)
		if len(p.refresh) > 0 && by.Rand.IntN(3) == 0 {
			token = one(by, p.refresh)
		}
		return c.logout(by, p, token, by.Rand.IntN(3) == 0)
	case n < 84:
		return c.revoke(by, p)
	case n < 87:
		switch by.Rand.IntN(3) {
		case 0:
			return c.revokeUser(by, p, p.id, "")
		case 1:
			return c.revokeUser(by, p, "", p.login)
		}
		return c.revokeUser(by, p, "", "")
	case n < 89:
		return c.history(by, user)
	case n < 92:
		return c.get(by, p)
	default:
		return c.set(by, p)
	}
}

func (c *clientGroup) refresh(by *models.Process, p *pass) error {
	_, err := c.exchange(by, p, one(by, p.refresh))
	return err
}

func (c *clientGroup) exchange(by *models.Process, p *pass, token string) (Answer, error) {
	return c.ask(by, Op{Kind: KindRefresh, User: p.user, Session: p.id, Token: token}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		t, err := s.Refresh(ctx, token)
		return given(t), err
	})
}

func (c *clientGroup) rotate(by *models.Process, p *pass) error {
	token := one(by, p.tokens)
	out, err := c.ask(by, Op{Kind: KindRotate, User: p.user, Session: p.id, Token: token}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		t, err := s.Rotate(ctx, token)
		return given(t), err
	})
	if err != nil || out.Refresh == "" || len(p.refresh) == 0 {
		return err
	}

	time.Sleep(time.Millisecond)
	return c.refresh(by, p) // with a token from before
}

func (c *clientGroup) logout(by *models.Process, p *pass, token string, everywhere bool) error {
	switch {
	case everywhere:
		return c.logoutOf(by, p, token, sessions.Everywhere)
	case p.login != "" && by.Rand.IntN(3) > 0:
		return c.logoutOf(by, p, token, sessions.WholeLogin)
	}
	return c.logoutOf(by, p, token)
}

// logoutOf ends the session of a token, and others if also says so.
func (c *clientGroup) logoutOf(by *models.Process, p *pass, token string, also ...sessions.LogoutScope) error {
	in := Op{Kind: KindLogout, User: p.user, Session: p.id, Token: token, Everywhere: slices.Contains(also, sessions.Everywhere)}
	if slices.Contains(also, sessions.WholeLogin) {
		in.WholeLogin = true
		in.Login = p.login
	}

	return c.do(by, in, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		n, err := s.Logout(ctx, token, also...)
		return Answer{N: n}, err
	})
}

func (c *clientGroup) revoke(by *models.Process, p *pass) error {
	return c.do(by, Op{Kind: KindRevoke, User: p.user, Session: p.id}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		there, err := s.Revoke(ctx, p.id)
		out := Answer{}
		if there {
			out.N = 1
		}
		return out, err
	})
}

// revokeUser ends the sessions of a user: all of them, all except one, or those of one login.
func (c *clientGroup) revokeUser(by *models.Process, p *pass, except, login string) error {
	in := Op{Kind: KindRevokeUser, User: p.user, Except: except, Login: login}
	options := []sessions.RevokeOption{sessions.Except(except), sessions.OfLogin(login)}
	return c.do(by, in, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		n, err := s.RevokeUser(ctx, p.user, options...)
		return Answer{N: n}, err
	})
}

// set changes an attribute, mostly on condition that the version is still the one last seen.
func (c *clientGroup) set(by *models.Process, p *pass) error {
	in := Op{Kind: KindSet, User: p.user, Session: p.id, Value: c.unique("value", by)}
	change := sessions.AttributeChange{Set: map[string]any{attribute: in.Value}}
	if by.Rand.IntN(3) > 0 {
		in.Version = &p.version
		change.IfVersion = &p.version
	}

	return c.do(by, in, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		a, err := s.SetAttributes(ctx, p.id, change)
		return Answer{Session: p.id, Version: a.Version, Value: in.Value}, err
	})
}

func (c *clientGroup) save(by *models.Process, token string) error {
	value := c.unique("data", by)
	return c.do(by, Op{Kind: KindSave, Token: token, Value: value}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		return Answer{}, s.Saved().Save(ctx, sessions.KeyOf(token), []byte(value), time.Now().Add(lasting))
	})
}

// framework does what the session store of a web framework does: it finds and saves the session of a token, and deletes
// it at some time. Other clients may go on using it.
func (c *clientGroup) framework(by *models.Process) error {
	c.mu.Lock()
	if len(c.saved) == 0 || by.Rand.IntN(6) == 0 {
		c.next++
		c.saved = append(c.saved, &savedPass{token: by.Name + time.Now().Format(time.RFC3339Nano)})
		c.saved = c.saved[max(0, len(c.saved)-mostKnown):]
	}

	token := c.saved[by.Rand.IntN(len(c.saved))].token
	c.mu.Unlock()

	switch n := by.Rand.IntN(10); {
	case n < 3:
		return c.find(by, token)
	case n < 4: // no other client knows this one and can have deleted it
		own := c.unique("own", by)
		if err := c.save(by, own); err != nil {
			return err
		}
		time.Sleep(time.Millisecond)
		return c.find(by, own)
	case n < 8:
		return c.save(by, token)
	default:
		return c.do(by, Op{Kind: KindDrop, Token: token}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
			there, err := s.Saved().Drop(ctx, sessions.KeyOf(token))
			return Answer{Found: there}, err
		})
	}
}
