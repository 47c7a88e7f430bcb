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

// Roles of users. Each client group has one user for each role, so that its clients contend for the same sessions.
const (
	evictUser        = "ann" // a new session ends the oldest one
	rejectUser       = "bob" // has a session limit, beyond which logins are rejected
	shortLivedUser   = "cid" // sessions expire during the test
	stolenUser       = "dot" // refresh tokens are stolen
	multiServiceUser = "eve" // sessions at two services belong to one login
	deviceEvictUser  = "fay" // has a device limit; a new device evicts the sessions of the oldest device
	deviceRejectUser = "gus" // has a device limit, beyond which logins are rejected
	erasedUser       = "hal" // all data of the user is erased
)

const (
	sessionLimit = 3
	maxTracked   = 5 // bounds each list that a clientGroup keeps: a user's sessions, saved sessions, and stolen tokens
	// longTTL is longer than any history, even if clocks jump.
	longTTL              = 30 * 24 * time.Hour
	shortIdleTimeout     = 8 * time.Second
	shortTTL             = 20 * time.Second
	attributeName        = "value"
	reuseDelay           = 11 * time.Second // longer than the grace period of an exchanged refresh token, with a margin for clock skew
	independentUserCount = 4
	// deviceCount exceeds deviceLimit, so that logins run into the device limit.
	deviceLimit = 2
	deviceCount = 5
	loginCount  = 3
)

// load is the test workload for sessions. Clients are divided into groups that share no sessions, so that porcupine has few
// concurrent operations to order regardless of the number of clients.
type load struct {
	concurrentGroups bool // all client groups run their steps concurrently
	clientGroups     []*clientGroup
	watch            *watch
}

// clientGroup is a group of clients with its own users. Its clients share all tokens that any of them received, and keep using them
// after the sessions have ended.
type clientGroup struct {
	suffix         string        // added to the names of its users
	maxStale       time.Duration // maximum age of a cached response, for validations that allow one
	queriesPerStep int           // number of queries in one step of a read-only client

	mu          sync.Mutex
	tracked     map[string][]*clientSession // by user, the newest last
	saved       []*savedToken
	oneOffUsers []string      // users created by revokeAllButNewest
	stolen      []stolenToken // the oldest first
	next        int           // counter for unique names
}

// clientSession is what clients have learned about a session.
type clientSession struct {
	user, id string
	login    string   // name of the login, if it has one
	tokens   []string // access tokens, the newest last
	refresh  []string
	version  uint32 // of the attributes, as last seen
}

type savedToken struct{ token string }

// stolenToken is a session whose first refresh token has been exchanged. A client later reuses that token, as an attacker would.
type stolenToken struct {
	*clientSession
	exchangedAt time.Time
}

// An SDK that caches sessions pings the leader four times per staleness bound. The simulation uses a longer bound, because
// frequent pings would dominate its CPU time.
func newSimLoad() models.Load   { return newLoad(1, 3*time.Second, 1) }
func newChaosLoad() models.Load { return newLoad(4, 500*time.Millisecond, 20) }

func newLoad(clientGroups int, maxStale time.Duration, queriesPerStep int) *load {
	l := &load{}
	for i := range clientGroups {
		l.clientGroups = append(l.clientGroups, &clientGroup{suffix: fmt.Sprint("-", i), maxStale: maxStale, queriesPerStep: queriesPerStep, tracked: make(map[string][]*clientSession)})
	}
	return l
}

// Prepare implements models.Preparer: it starts the watch of all sessions.
func (l *load) Prepare(_ context.Context, proc *models.Process) error {
	l.watch = startWatch(proc)
	return nil
}

// userWithRole returns the name of a role's user in this group, and role returns the role of a user.
func (c *clientGroup) userWithRole(role string) string { return role + c.suffix }
func (c *clientGroup) role(user string) string         { return strings.TrimSuffix(user, c.suffix) }

// users returns the names of all users.
func (c *clientGroup) users() []string {
	names := c.independentUsers()
	for _, role := range []string{evictUser, rejectUser, shortLivedUser, stolenUser, multiServiceUser, deviceEvictUser, deviceRejectUser, erasedUser} {
		names = append(names, c.userWithRole(role))
	}
	return names
}

func (c *clientGroup) independentUsers() (names []string) {
	for i := range independentUserCount {
		names = append(names, c.userWithRole(fmt.Sprint(independentUserPrefix, i)))
	}
	return names
}

// Callers implements models.Load: each group has one read-only client and several read-write clients.
func (l *load) Callers() (all []models.Caller) {
	if l.concurrentGroups {
		each := func(step func(*clientGroup, *models.Process) error) func(*models.Process) error {
			return func(proc *models.Process) error {
				return proc.Concurrently(len(l.clientGroups), func(proc *models.Process, i int) error { return step(l.clientGroups[i], proc) })
			}
		}
		return []models.Caller{{ReadOnly: true, Step: each((*clientGroup).read)}, {Step: each((*clientGroup).step)}, {Step: each((*clientGroup).step)}}
	}

	for _, c := range l.clientGroups {
		all = append(all, models.Caller{Step: c.step}, models.Caller{ReadOnly: true, Step: c.read}, models.Caller{Step: c.step}, models.Caller{Step: c.step})
	}
	return all
}

// pick returns a copy of a random tracked session of the user, or nil if there is none.
func (c *clientGroup) pick(proc *models.Process, user string) *clientSession {
	c.mu.Lock()
	defer c.mu.Unlock()

	if list := c.tracked[user]; len(list) > 0 {
		sess := *list[proc.Rand.IntN(len(list))]
		return &sess
	}
	return nil
}

// trackResponse stores the tokens and the attribute version from a response, and starts tracking the session if it is new.
func (c *clientGroup) trackResponse(in Op, out Response) {
	if out.Session == "" {
		return
	}

	user := in.User
	c.mu.Lock()
	defer c.mu.Unlock()

	list := c.tracked[user]
	var sess *clientSession
	for _, other := range list {
		if other.id == out.Session {
			sess = other
		}
	}

	if sess == nil {
		if out.Token == "" {
			return
		}
		sess = &clientSession{user: user, id: out.Session, login: in.Login}
		c.tracked[user] = append(list, sess)
	}

	sess.version = max(sess.version, out.Version)
	if out.Token != "" {
		sess.tokens = append(sess.tokens, out.Token)
	}
	if out.Refresh != "" {
		sess.refresh = append(sess.refresh, out.Refresh)
	}
}

// pickToken returns a random token, usually the newest, or "" if there is none.
func pickToken(proc *models.Process, tokens []string) string {
	switch {
	case len(tokens) == 0:
		return ""
	case proc.Rand.IntN(4) > 0:
		return tokens[len(tokens)-1]
	}
	return tokens[proc.Rand.IntN(len(tokens))]
}

// unique returns a unique string that starts with prefix.
func (c *clientGroup) unique(prefix string, proc *models.Process) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.next++
	return fmt.Sprintf("%s-%s-%d", prefix, proc.Name, c.next)
}

// rejectionToResponse converts the error for a rejected token to a response with the reason. Other errors pass through.
func rejectionToResponse(out Response, err error) (Response, error) {
	for _, reason := range reasonByVerdict {
		if reason != "" && string(sessions.ReasonOf(err)) == reason {
			return Response{Reason: reason}, nil
		}
	}
	return out, err
}

// do calls doWithResponse and discards the response.
func (c *clientGroup) do(proc *models.Process, in Op, call func(ctx context.Context, s *sessions.Service) (Response, error)) error {
	_, err := c.doWithResponse(proc, in, call)
	return err
}

// doWithResponse runs an operation, records it in the history, and stores the tokens and the version from its response.
func (c *clientGroup) doWithResponse(proc *models.Process, in Op, call func(ctx context.Context, s *sessions.Service) (Response, error)) (out Response, err error) {
	err = proc.Do(in, func(ctx context.Context) (any, error) {
		var err error
		out, err = rejectionToResponse(call(ctx, proc.Client.Sessions()))

		// The operation took effect, but its response is lost, which the history records as an unknown outcome.
		if errors.Is(err, client.ErrConflict) && strings.Contains(err.Error(), "was executed before") {
			err = fmt.Errorf("%w: %s", client.ErrOutcomeUnknown, err.Error())
		}
		return out, err
	})
	if err == nil {
		c.trackResponse(in, out)
	}
	return out, err
}

func tokensResponse(t sessions.Tokens) Response {
	return Response{Session: t.SessionID, Token: t.Token, Refresh: t.RefreshToken, Until: t.ExpiresAt.UnixMilli(), EndedCount: t.Evicted}
}

// login creates a session. If clients already track too many of the user's sessions, it ends the oldest, so that the number of
// sessions stays bounded.
func (c *clientGroup) login(proc *models.Process, user string) error {
	if _, err := c.create(proc, user); err != nil {
		return err
	}
	if old := c.untrackOldest(user); old != nil {
		return c.revoke(proc, old)
	}
	return nil
}

// untrackOldest stops tracking the user's oldest session and returns it. It returns nil if no more than maxTracked are tracked.
func (c *clientGroup) untrackOldest(user string) *clientSession {
	c.mu.Lock()
	defer c.mu.Unlock()

	list := c.tracked[user]
	if len(list) <= maxTracked {
		return nil
	}

	c.tracked[user] = list[1:]
	return list[0]
}

func (c *clientGroup) create(proc *models.Process, user string) (Response, error) {
	return c.createInLogin(proc, user, fmt.Sprint("login-", proc.Rand.IntN(loginCount)))
}

// createInLogin creates a session with the settings of the user's role. login is used only for the role multiServiceUser.
func (c *clientGroup) createInLogin(proc *models.Process, user, login string) (Response, error) {
	role := c.role(user)
	in := Op{Kind: KindLogin, User: user, ShortLived: role == shortLivedUser}
	req := &sessions.CreateOptions{RememberMe: true, IdleTimeout: sessions.NoIdleTimeout, AbsoluteTimeout: longTTL, RefreshTimeout: longTTL}

	switch role {
	case evictUser:
		in.MaxSessions = sessionLimit
		in.Evict = true
		req.MaxSessions = sessionLimit
		req.OnLimit = sessions.EvictOldest
	case rejectUser:
		in.MaxSessions = sessionLimit
		req.MaxSessions = sessionLimit
		req.OnLimit = sessions.RejectLogin
	case shortLivedUser:
		req.IdleTimeout, req.AbsoluteTimeout, req.RefreshTimeout, req.RememberMe = shortIdleTimeout, shortTTL, 2*shortTTL, proc.Rand.IntN(2) == 0
		if !req.RememberMe {
			req.RefreshTimeout = 0
		}
	case stolenUser, erasedUser:
	case multiServiceUser:
		in.Login = login
		req.Login, req.Service = in.Login, fmt.Sprint("service-", proc.Rand.IntN(2))
	case deviceEvictUser, deviceRejectUser:
		in.Device = fmt.Sprint("device-", proc.Rand.IntN(deviceCount))
		in.MaxDevices = deviceLimit
		in.Evict = role == deviceEvictUser
		req.Device = map[string]any{"id": in.Device}
		req.MaxDevices = deviceLimit
		req.OnLimit = sessions.RejectLogin

		if in.Evict {
			req.OnLimit = sessions.EvictOldest
		}
	default:
		req.RememberMe = false
		req.RefreshTimeout = 0
	}

	return c.doWithResponse(proc, in, func(ctx context.Context, s *sessions.Service) (Response, error) {
		t, err := s.Create(ctx, user, req)
		return tokensResponse(t), err
	})
}

func (c *clientGroup) validate(proc *models.Process, sess *clientSession, token string, forged bool) error {
	in := Op{Kind: KindValidate, User: sess.user, Session: sess.id, Token: token, Forged: forged}
	opts := &sessions.ValidateOptions{}
	if proc.Rand.IntN(3) == 0 && !forged {
		in.MaxStale = c.maxStale
		opts.MaxStale = c.maxStale
	}

	return c.do(proc, in, func(ctx context.Context, s *sessions.Service) (Response, error) {
		v, err := s.Validate(ctx, token, opts)
		out := Response{Valid: v.Valid, Reason: string(v.Reason), Age: v.Age}
		if v.Session != nil {
			out.EndReason = string(v.Session.Ended)
		}

		if v.Valid {
			out.Session, out.Until, out.Version = v.Session.ID, v.Session.ExpiresAt.UnixMilli(), v.Session.AttributesVersion
			out.Value, _ = v.Session.Attributes[attributeName].(string)
		}
		return out, err
	})
}

func (c *clientGroup) list(proc *models.Process, user string) error {
	return c.do(proc, Op{Kind: KindList, User: user}, func(ctx context.Context, s *sessions.Service) (out Response, err error) {
		list, err := client.Collect(s.List(ctx, user))
		for _, info := range list {
			out.SessionIDs, out.Devices = append(out.SessionIDs, info.ID), append(out.Devices, deviceOf(info))
		}
		return out, err
	})
}

func (c *clientGroup) history(proc *models.Process, user string) error {
	return c.do(proc, Op{Kind: KindHistory, User: user}, func(ctx context.Context, s *sessions.Service) (out Response, err error) {
		list, err := client.Collect(s.ListHistory(ctx, user))
		for _, info := range list {
			out.SessionIDs, out.Devices, out.EndReasons = append(out.SessionIDs, info.ID), append(out.Devices, deviceOf(info)), append(out.EndReasons, string(info.Ended))
		}
		return out, err
	})
}

// get reads a session by its id. A missing session is recorded as a response rather than an error.
func (c *clientGroup) get(proc *models.Process, sess *clientSession) error {
	return c.do(proc, Op{Kind: KindGet, User: sess.user, Session: sess.id}, func(ctx context.Context, s *sessions.Service) (Response, error) {
		info, err := s.Get(ctx, sess.id)
		if errors.Is(err, client.ErrNotFound) {
			return Response{}, nil
		}
		if err != nil {
			return Response{}, err
		}

		out := Response{Session: info.ID, Found: true, Device: deviceOf(info), Version: info.AttributesVersion, Until: info.ExpiresAt.UnixMilli()}
		if out.EndReason = string(info.Ended); out.EndReason != "" {
			out.Until = info.EndedAt.UnixMilli()
		}

		out.Value, _ = info.Attributes[attributeName].(string)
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

func (c *clientGroup) find(proc *models.Process, token string) error {
	return c.do(proc, Op{Kind: KindFind, Token: token}, func(ctx context.Context, s *sessions.Service) (out Response, err error) {
		saved, err := s.GetSaved(ctx, token)
		if errors.Is(err, client.ErrNotFound) {
			return Response{}, nil
		}
		if err != nil {
			return Response{}, err
		}
		return Response{Found: true, Value: string(saved.Data)}, nil
	})
}

func (l *load) users() (names []string) {
	for _, c := range l.clientGroups {
		names = append(append(names, c.users()...), c.oneOffUsers...)
	}
	return names
}

// MayFail implements models.FailureAllower. An operation may fail because the user is at a limit, another client changed the
// attributes first, the saved session was deleted, or a logout of several sessions used the token of an ended session.
func (l *load) MayFail(op *history.Op) bool {
	in, ok := op.Input.(Op)
	mayHitLimit := in.Kind == KindLogin && in.MaxSessions+in.MaxDevices > 0 && !in.Evict
	return ok && (mayHitLimit || in.Kind == KindSet || in.Kind == KindSave || in.Everywhere || in.WholeLogin)
}

// Finish implements models.Finisher: it compares the final session lists and statistics with the responses that clients received.
func (l *load) Finish(ctx context.Context, proc *models.Process) (res models.CheckResult) {
	l.watch.stopAndRecord(proc)
	ops := proc.History.Ops()
	ls := lifetimesOf(ops)

	// The sessions are counted first, because some may expire before they are listed.
	stats, err := pb.NewSessionsClient(proc.Client.Conn()).Stats(ctx, &pb.SessionStatsRequest{})
	if err != nil {
		res.Violations = append(res.Violations, models.Violationf(models.KindSum, "count the sessions: %v", err))
		return res
	}

	listed := make(map[string]bool)
	for _, user := range l.users() {
		list, err := client.Collect(proc.Client.Sessions().List(ctx, user))
		if err != nil {
			res.Violations = append(res.Violations, models.Violationf(models.KindSum, "list the sessions of %s: %v", user, err))
		}
		for _, info := range list {
			listed[info.ID] = true
		}
	}

	res.Add(ls.judgeFinalState(listed, sumOf(stats.Active), sumOf(stats.Created), sumOf(stats.Ended)))
	res.Add(judgeCreated(ops, sumOf(stats.Created)))
	return res
}

func sumOf(counts map[string]float64) (n int) {
	for _, part := range counts {
		n += int(part)
	}
	return n
}

// Judge implements models.Judge.
func (l *load) Judge(ops []history.Op, _ models.ShardTimes) models.CheckResult {
	return judgeSessions(ops)
}

// Sequences implements models.Sequencer.
func (l *load) Sequences() models.LinearizabilitySpec { return sessionSequences() }
