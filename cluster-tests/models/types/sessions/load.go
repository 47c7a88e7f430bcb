package sessions

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// There are few users, so that clients compete for the same sessions.
const (
	evictUser  = "ann" // a new session ends the oldest one
	refuseUser = "bob" // has a limit of sessions, beyond which logins are rejected
	briefUser  = "cid" // sessions expire during the test
	stolenUser = "dot" // refresh tokens are stolen
	groupUser  = "eve" // sessions at two services belong to one login
	movingUser = "fay" // has a limit of devices; a new device ends the sessions of the oldest one
	settled    = "gus" // has a limit of devices, beyond which logins are rejected
	erasedUser = "hal" // all data of the user is erased
)

const (
	mostSessions = 3
	mostKnown    = 5 // sessions of a user, and saved sessions, that clients remember
	// lasting is longer than any history, even if clocks jump.
	lasting    = 30 * 24 * time.Hour
	briefIdle  = 8 * time.Second
	briefLife  = 20 * time.Second
	attribute  = "value"
	graceOver  = 11 * time.Second // longer than the grace period of an exchanged refresh token, with a margin for clocks
	aloneUsers = 4
	// Callers use more devices than a user may have at a time.
	mostDevices = 2
	devices     = 5
	logins      = 3
)

// load is the test workload for sessions. Clients are divided into groups that share no sessions, so that porcupine has few
// concurrent operations to order regardless of the number of clients.
type load struct {
	together     bool // all crowds make their steps at the same time
	clientGroups []*clientGroup
	watch        *watch
}

// clientGroup is a group of clients with its own users. Its clients share all tokens that any of them received, and keep using them
// after the sessions have ended.
type clientGroup struct {
	suffix string        // added to the names of its users
	stale  time.Duration // how old answers may be if a client allows it
	burst  int           // queries in one step of a client that only reads

	mu     sync.Mutex
	known  map[string][]*pass // by user, the newest last
	saved  []*savedPass
	spared []string // users of which all sessions but one were ended
	stolen []theft  // the oldest first
	next   int
}

// pass is what clients know of a session.
type pass struct {
	user, id string
	login    string   // name of the login, if it has one
	tokens   []string // access tokens, the newest last
	refresh  []string
	version  uint32 // of the attributes, as last seen
}

type savedPass struct{ token string }

// theft is a session whose first refresh token was exchanged at a time, and is known to a thief.
type theft struct {
	*pass
	at time.Time
}

// An SDK that may answer from memory pings the leader four times within the allowed age. In virtual time, frequent
// pings would cost more than everything else.
func newSimLoad() models.Load   { return newLoad(1, 3*time.Second, 1) }
func newChaosLoad() models.Load { return newLoad(4, 500*time.Millisecond, 20) }

func newLoad(clientGroups int, stale time.Duration, burst int) *load {
	l := &load{}
	for i := range clientGroups {
		l.clientGroups = append(l.clientGroups, &clientGroup{suffix: fmt.Sprint("-", i), stale: stale, burst: burst, known: make(map[string][]*pass)})
	}
	return l
}

// Prepare implements models.Preparer: it starts the watch of all sessions.
func (l *load) Prepare(_ context.Context, by *models.Process) error {
	l.watch = startWatch(by)
	return nil
}

// named returns the name of a role's user in this group, and role returns the role of a user.
func (c *clientGroup) named(role string) string { return role + c.suffix }
func (c *clientGroup) role(user string) string  { return strings.TrimSuffix(user, c.suffix) }

// users returns the names of all users.
func (c *clientGroup) users() []string {
	names := c.loners()
	for _, role := range []string{evictUser, refuseUser, briefUser, stolenUser, groupUser, movingUser, settled, erasedUser} {
		names = append(names, c.named(role))
	}
	return names
}

func (c *clientGroup) loners() (names []string) {
	for i := range aloneUsers {
		names = append(names, c.named(fmt.Sprint(aloneUser, i)))
	}
	return names
}

// Callers implements models.Load: in each group, one of four clients only reads.
func (l *load) Callers() (all []models.Caller) {
	if l.together {
		each := func(step func(*clientGroup, *models.Process) error) func(*models.Process) error {
			return func(by *models.Process) error {
				return by.Together(len(l.clientGroups), func(by *models.Process, i int) error { return step(l.clientGroups[i], by) })
			}
		}
		return []models.Caller{{Reads: true, Step: each((*clientGroup).read)}, {Step: each((*clientGroup).step)}, {Step: each((*clientGroup).step)}}
	}

	for _, c := range l.clientGroups {
		all = append(all, models.Caller{Step: c.step}, models.Caller{Reads: true, Step: c.read}, models.Caller{Step: c.step}, models.Caller{Step: c.step})
	}
	return all
}

// pick returns a random session that clients know, or nil if there is none.
func (c *clientGroup) pick(by *models.Process, user string) *pass {
	c.mu.Lock()
	defer c.mu.Unlock()

	if list := c.known[user]; len(list) > 0 {
		p := *list[by.Rand.IntN(len(list))]
		return &p
	}
	return nil
}

// learn stores what a response says about a session.
func (c *clientGroup) learn(in Op, out Answer) {
	if out.Session == "" {
		return
	}

	user := in.User
	c.mu.Lock()
	defer c.mu.Unlock()

	list := c.known[user]
	var p *pass
	for _, other := range list {
		if other.id == out.Session {
			p = other
		}
	}

	if p == nil {
		if out.Token == "" {
			return
		}
		p = &pass{user: user, id: out.Session, login: in.Login}
		c.known[user] = append(list, p)
	}

	p.version = max(p.version, out.Version)
	if out.Token != "" {
		p.tokens = append(p.tokens, out.Token)
	}
	if out.Refresh != "" {
		p.refresh = append(p.refresh, out.Refresh)
	}
}

// one returns one of the tokens, mostly the newest.
func one(by *models.Process, tokens []string) string {
	switch {
	case len(tokens) == 0:
		return ""
	case by.Rand.IntN(4) > 0:
		return tokens[len(tokens)-1]
	}
	return tokens[by.Rand.IntN(len(tokens))]
}

// unique returns a text that is not used again.
func (c *clientGroup) unique(what string, by *models.Process) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.next++
	return fmt.Sprintf("%s-%s-%d", what, by.Name, c.next)
}

// responded converts a rejected token from an error to a response.
func responded(out Answer, err error) (Answer, error) {
	for _, reason := range verdicts {
		if reason != "" && err != nil && errors.Is(err, client.ErrToken) && strings.HasSuffix(err.Error(), reason) {
			return Answer{Reason: reason}, nil
		}
	}
	return out, err
}

// do executes an operation and learns from the response.
func (c *clientGroup) do(by *models.Process, in Op, call func(ctx context.Context, s *sessions.Sessions) (Answer, error)) error {
	_, err := c.ask(by, in, call)
	return err
}

// ask is like do, and also returns the response.
func (c *clientGroup) ask(by *models.Process, in Op, call func(ctx context.Context, s *sessions.Sessions) (Answer, error)) (out Answer, err error) {
	err = by.Do(in, func(ctx context.Context) (any, error) {
		var err error
		out, err = responded(call(ctx, by.Client.Sessions()))
		return out, err
	})
	if err == nil {
		c.learn(in, out)
	}
	return out, err
}

func given(t sessions.Tokens) Answer {
	return Answer{Session: t.SessionID, Token: t.Token, Refresh: t.RefreshToken, Until: t.ExpiresAt.UnixMilli(), N: t.Evicted}
}

// login creates a session. If clients already track too many of the user's sessions, it ends the oldest, so that the number of
// sessions stays bounded.
func (c *clientGroup) login(by *models.Process, user string) error {
	if _, err := c.begin(by, user); err != nil {
		return err
	}
	if old := c.forget(user); old != nil {
		return c.revoke(by, old)
	}
	return nil
}

// forget removes the oldest session that clients know and returns it. It returns nil if they do not know too many.
func (c *clientGroup) forget(user string) *pass {
	c.mu.Lock()
	defer c.mu.Unlock()

	list := c.known[user]
	if len(list) <= mostKnown {
		return nil
	}

	c.known[user] = list[1:]
	return list[0]
}

func (c *clientGroup) begin(by *models.Process, user string) (Answer, error) {
	return c.beginAt(by, user, fmt.Sprint("login-", by.Rand.IntN(logins)))
}

// beginAt begins a session. If the user has sessions at several services, it belongs to the given login.
func (c *clientGroup) beginAt(by *models.Process, user, login string) (Answer, error) {
	role := c.role(user)
	in := Op{Kind: KindLogin, User: user, Brief: role == briefUser}
	q := sessions.Login{UserID: user, RememberMe: true, IdleTimeout: sessions.NoIdleTimeout, AbsoluteTimeout: lasting, RefreshTimeout: lasting}

	switch role {
	case evictUser:
		in.Most = mostSessions
		in.Evict = true
		q.MaxSessions = mostSessions
		q.OnLimit = sessions.EvictOldest
	case refuseUser:
		in.Most = mostSessions
		q.MaxSessions = mostSessions
		q.OnLimit = sessions.RejectLogin
	case briefUser:
		q.IdleTimeout, q.AbsoluteTimeout, q.RefreshTimeout, q.RememberMe = briefIdle, briefLife, 2*briefLife, by.Rand.IntN(2) == 0
		if !q.RememberMe {
			q.RefreshTimeout = 0
		}
	case stolenUser, erasedUser:
	case groupUser:
		in.Login = login
		q.Login, q.Service = in.Login, fmt.Sprint("service-", by.Rand.IntN(2))
	case movingUser, settled:
		in.Device = fmt.Sprint("device-", by.Rand.IntN(devices))
		in.MostDevices = mostDevices
		in.Evict = role == movingUser
		q.Device = map[string]any{"id": in.Device}
		q.MaxDevices = mostDevices
		q.OnLimit = sessions.RejectLogin

		if in.Evict {
			q.OnLimit = sessions.EvictOldest
		}
	default:
		q.RememberMe = false
		q.RefreshTimeout = 0
	}

	return c.ask(by, in, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		t, err := s.Create(ctx, q)
		return given(t), err
	})
}

func (c *clientGroup) validate(by *models.Process, p *pass, token string, forged bool) error {
	in := Op{Kind: KindValidate, User: p.user, Session: p.id, Token: token, Forged: forged}
	var options []sessions.ValidateOption
	if by.Rand.IntN(3) == 0 && !forged {
		in.Stale = c.stale
		options = append(options, sessions.MaxStale(c.stale))
	}

	return c.do(by, in, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		v, err := s.Validate(ctx, token, options...)
		out := Answer{Valid: v.Valid, Reason: string(v.Reason), Age: v.Age}
		if v.Session != nil {
			out.Ended = string(v.Session.Ended)
		}

		if v.Valid {
			out.Session, out.Until, out.Version = v.Session.ID, v.Session.ExpiresAt.UnixMilli(), v.Session.AttributesVersion
			out.Value, _ = v.Session.Attributes[attribute].(string)
		}
		return out, err
	})
}

func (c *clientGroup) list(by *models.Process, user string) error {
	return c.do(by, Op{Kind: KindList, User: user}, func(ctx context.Context, s *sessions.Sessions) (out Answer, err error) {
		list, err := s.List(ctx, user)
		for _, one := range list {
			out.List, out.Devices = append(out.List, one.ID), append(out.Devices, deviceOf(one))
		}
		return out, err
	})
}

func (c *clientGroup) history(by *models.Process, user string) error {
	return c.do(by, Op{Kind: KindHistory, User: user}, func(ctx context.Context, s *sessions.Sessions) (out Answer, err error) {
		list, err := s.History(ctx, user)
		for _, one := range list {
			out.List, out.Devices, out.Ends = append(out.List, one.ID), append(out.Devices, deviceOf(one)), append(out.Ends, string(one.Ended))
		}
		return out, err
	})
}

// get reads a session by its id. If there is none, that is a response too.
func (c *clientGroup) get(by *models.Process, p *pass) error {
	return c.do(by, Op{Kind: KindGet, User: p.user, Session: p.id}, func(ctx context.Context, s *sessions.Sessions) (Answer, error) {
		one, err := s.Get(ctx, p.id)
		if errors.Is(err, client.ErrNotFound) {
			return Answer{}, nil
		}
		if err != nil {
			return Answer{}, err
		}

		out := Answer{Session: one.ID, Found: true, Device: deviceOf(one), Version: one.AttributesVersion, Until: one.ExpiresAt.UnixMilli()}
		if out.Ended = string(one.Ended); out.Ended != "" {
			out.Until = one.EndedAt.UnixMilli()
		}

		out.Value, _ = one.Attributes[attribute].(string)
		return out, nil
	})
}

func deviceOf(s *sessions.Session) string {
	id, _ := s.Device["id"].(string)
	return id
}

// forge returns a token of an existing session with a secret that was never issued.
func forge(token string) (string, bool) {
	t, err := parseAccess(token)
	if err != nil {
		return "", false
	}
	t.Secret[7] ^= 1
	return t.String(), true
}

func (c *clientGroup) find(by *models.Process, token string) error {
	return c.do(by, Op{Kind: KindFind, Token: token}, func(ctx context.Context, s *sessions.Sessions) (out Answer, err error) {
		data, found, err := s.Saved().Find(ctx, token)
		return Answer{Found: found, Value: string(data)}, err
	})
}

func (l *load) users() (names []string) {
	for _, c := range l.clientGroups {
		names = append(append(names, c.users()...), c.spared...)
	}
	return names
}

// MayFail implements models.FailureAllower: the user has too many sessions, another client changed the attributes first, the
// saved session was deleted, or a session that was ended tries to end others.
func (l *load) MayFail(op *history.Op) bool {
	in, ok := op.Input.(Op)
	full := in.Kind == KindLogin && in.Most+in.MostDevices > 0 && !in.Evict
	return ok && (full || in.Kind == KindSet || in.Kind == KindSave || in.Everywhere || in.WholeLogin)
}

// Finish implements models.Finisher: it compares the listed and counted sessions with the responses to clients.
func (l *load) Finish(ctx context.Context, by *models.Process) (j models.Judged) {
	l.watch.end(by)
	ops := by.History.Ops()
	f := fatesOf(ops)

	// The sessions are counted first, because some may expire before they are listed.
	stats, err := pb.NewSessionsClient(by.Client.Conn()).Stats(ctx, &pb.SessionStatsRequest{})
	if err != nil {
		j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "count the sessions: %v", err))
		return j
	}

	listed := make(map[string]bool)
	for _, user := range l.users() {
		list, err := by.Client.Sessions().List(ctx, user)
		if err != nil {
			j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "list the sessions of %s: %v", user, err))
		}
		for _, one := range list {
			listed[one.ID] = true
		}
	}

	j.Add(f.sums(listed, sumOf(stats.Active), sumOf(stats.Created), sumOf(stats.Ended)))
	j.Add(judgeCreated(ops, sumOf(stats.Created)))
	return j
}

func sumOf(counts map[string]float64) (n int) {
	for _, part := range counts {
		n += int(part)
	}
	return n
}

// Judge implements models.Judge.
func (l *load) Judge(ops []history.Op, _ models.ShardTimes) models.Judged {
	return judgeSessions(ops)
}

// Sequences implements models.Sequencer.
func (l *load) Sequences() models.Sequences { return sessionSequences() }
