package keys

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	loginIdle = 30 * time.Minute
	loginLife = 12 * time.Hour
	// loginPrefix lets the audit log recognize a token that was sent in place of an id.
	loginPrefix = "hfc_"
	// maxLogins is per principal, so that one of them cannot displace the logins of all others.
	maxLogins = 32
	// maxAllLogins is how many sessions a user can have. Beyond it, the oldest login would end.
	maxAllLogins = 1000

	topicLogins = "keys/logins"
	// loginInterval is how often a node with viewers reads the logins, in case it has missed an announcement.
	loginInterval = time.Second
	// loginPause limits the reads that unknown tokens cause.
	loginPause   = 50 * time.Millisecond
	announceWait = 500 * time.Millisecond
	// viewWait is how long a view waits for an old copy of the logins to be replaced.
	viewWait = 50 * time.Millisecond
)

// ownSessions is the engine of package sessions.
type ownSessions interface {
	CreateOwn(ctx context.Context, profile []byte, idle, life time.Duration) error
	ListOwn(context.Context) ([]*sessionspb.HeldSession, error)
	TouchOwn(*sessionspb.HeldSession)
	EndOwn(context.Context, *sessionspb.HeldSession) error
}

// Logins keeps people logged in to the console. A login is a session that refers to a credential and has no grants of its
// own. Each node checks tokens against a copy of all logins, so the console still works while their shard is unavailable.
type Logins struct {
	keys     *service
	sessions atomic.Pointer[ownSessions] // nil until the node is open
	reader   *job                        // sets current
	current  atomic.Pointer[loginSet]
	creating chan struct{}
}

// loginSet is a copy of all logins. It is immutable.
type loginSet struct {
	read   time.Time
	list   []*login // newest first
	tokens map[digest]*login
}

type login struct {
	*pb.StoredLogin
	session *sessionspb.HeldSession
}

func (l *login) id() string { return hex.EncodeToString(l.TokenSha256[:8]) }

// Browser describes where a login comes from.
type Browser struct {
	Addr      netip.Addr
	UserAgent string
}

// Viewer is the holder of a valid login.
type Viewer struct {
	*access.Principal
	// Login is the id of the login.
	Login string
	// Authenticated is when the person last proved their identity. It is long ago if that is not known.
	Authenticated time.Time
}

// Use says for what a login is presented.
type Use int

// The uses.
const (
	Refresh Use = iota // a page updates itself, which does not restart the idle timeout
	View
	Change // waits for the current logins, if their shard answers
)

func newLogins(s *service) *Logins {
	l := &Logins{keys: s, creating: make(chan struct{}, 1)}
	l.current.Store(new(loginSet))
	l.reader = newJob(loginPause, l.read)
	s.store.node.HandleGather(topicLogins, func([]byte) ([]byte, error) { return nil, l.refresh(context.Background()) })
	return l
}

// LoginsOf returns the logins of a node whose services are all open.
func LoginsOf(table *serve.Table) (*Logins, error) {
	s, found := engine[*service](table)
	if !found {
		return nil, errors.New("the node has no service for keys")
	}
	s.logins.connect()
	return s.logins, nil
}

func engine[T any](table *serve.Table) (none T, found bool) {
	for _, opened := range table.Services() {
		if e, ok := opened.Engine.(T); ok {
			return e, true
		}
	}
	return none, false
}

// connect finds the sessions. Announcements cannot do that, because they may arrive while the table is being built.
func (l *Logins) connect() {
	if own, found := engine[ownSessions](l.keys.store.table); found {
		l.sessions.Store(&own)
	}
}

func (l *Logins) own() ownSessions { return *l.sessions.Load() }

var errLoginsUnread = serve.Errorf(serve.Unavailable, "the shard with the console's logins does not respond: try again, or use the command line")

func (l *Logins) read(ctx context.Context) error {
	if l.sessions.Load() == nil {
		return errLoginsUnread
	}

	ctx, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()

	set := &loginSet{read: time.Now(), tokens: make(map[digest]*login)}
	sessions, err := l.own().ListOwn(ctx)
	if err != nil {
		return err
	}

	cluster := l.keys.store.node.Topology().Cluster.ID
	for _, session := range sessions {
		one := &login{new(pb.StoredLogin), session}
		if one.UnmarshalVT(session.Profile) == nil && one.Cluster == cluster && len(one.TokenSha256) == sha256.Size {
			set.list = append(set.list, one)
			set.tokens[digest(one.TokenSha256)] = one
		}
	}

	slices.SortFunc(set.list, func(a, b *login) int { return cmp.Compare(b.session.CreatedAtMs, a.session.CreatedAtMs) })
	l.current.Store(set)
	return nil
}

func (l *Logins) refresh(ctx context.Context) error {
	if !l.reader.refresh(ctx) {
		return errLoginsUnread
	}
	return nil
}

// announce makes all nodes read the logins.
func (l *Logins) announce(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), announceWait)
	defer cancel()
	l.keys.store.node.Broadcast(ctx, topicLogins, nil)
}

// WithKey starts a login for an API key and returns its token.
func (l *Logins) WithKey(ctx context.Context, key string, b Browser) (string, error) {
	if !strings.HasPrefix(key, prefix) { // a login must not turn a JWT into something that lasts longer
		key = prefix
	}

	p, err := l.keys.authenticate(ctx, access.Credential{Token: key, Addr: b.Addr})
	if err != nil {
		return "", err
	}

	found := digest(sha256.Sum256([]byte(key))).selector()
	return l.create(ctx, p, b, &pb.StoredLogin{KeySelector: found[:], AuthenticatedAt: timestamppb.Now()})
}

// create completes and stores a login, with an audit record.
func (l *Logins) create(ctx context.Context, p *access.Principal, b Browser, stored *pb.StoredLogin) (string, error) {
	node := l.keys.store.node
	if node.Topology() == nil {
		return "", serve.ErrNoTopology
	}

	ctx, cancel := context.WithTimeout(access.With(ctx, p), serve.RequestTimeout)
	defer cancel()

	token := loginPrefix + rand.Text() + rand.Text()
	hash := sha256.Sum256([]byte(token))
	stored.TokenSha256, stored.Cluster, stored.Principal, stored.Person = hash[:], node.Topology().Cluster.ID, p.Name, p.Person
	stored.UserAgent = strings.ToValidUTF8(b.UserAgent[:min(len(b.UserAgent), maxLabel)], "")

	if b.Addr.IsValid() {
		stored.Address = b.Addr.String()
	}
	if err := l.store(ctx, stored); err != nil {
		return "", err
	}

	call := &serve.Call{
		Info:    serve.Info{Rule: serve.Rule{Area: access.Keys, Role: serve.Read}, Name: "LogIn", Audit: serve.DataChange},
		Request: &pb.Login{Id: (&login{StoredLogin: stored}).id()}, Executed: true,
	}

	for _, s := range l.keys.store.table.Services() {
		if s.Hook != nil { // it cannot refuse a call that was executed
			_, _ = s.Hook.Around(ctx, call, func(context.Context) (proto.Message, error) { return nil, nil })
		}
	}

	l.announce(ctx)
	return token, nil
}

// store creates the session of a login, after ending the surplus ones of its principal.
func (l *Logins) store(ctx context.Context, stored *pb.StoredLogin) error {
	select {
	case l.creating <- struct{}{}:
		defer func() { <-l.creating }()
	case <-ctx.Done():
		return ctx.Err()
	}

	if err := l.refresh(ctx); err != nil {
		return err
	}

	for _, old := range l.surplus(access.From(ctx)) {
		if err := l.own().EndOwn(ctx, old.session); err != nil {
			return err
		}
	}

	profile, err := stored.MarshalVT()
	if err != nil {
		return err
	}
	return l.own().CreateOwn(ctx, profile, loginIdle, loginLife)
}

// surplus returns the logins that must end before p gets another: the oldest of p, and then, if its tenant would have more
// than it leaves free, the oldest of that tenant. The logins of revoked keys end too, so that they take no room.
func (l *Logins) surplus(p *access.Principal) (ending []*login) {
	var ofTenant []*login
	free := maxAllLogins
	own := 0
	for _, other := range l.current.Load().list {
		holder := l.principal(other)
		if other.Principal == p.Name {
			own++
		}

		crowded := len(l.current.Load().list) > maxAllLogins/2
		if (other.Principal == p.Name && own >= maxLogins) || (holder == nil && len(other.KeySelector) > 0 && crowded) {
			ending = append(ending, other)
			continue
		}

		free--
		if holder.Share() == p.Share() {
			ofTenant = append(ofTenant, other)
		}
	}

	if len(ofTenant) > 0 && len(ofTenant) >= free {
		ending = append(ending, ofTenant[len(ofTenant)-1])
	}
	return ending
}

// Check returns the holder of a token.
func (l *Logins) Check(ctx context.Context, token string, use Use) (*Viewer, error) {
	hash := digest(sha256.Sum256([]byte(token)))
	if _, err := l.keys.store.trusted(ctx); err != nil {
		return nil, err
	}

	switch set := l.current.Load(); {
	case l.principal(set.tokens[hash]) == nil: // it may be new, or have been used on another node
		if err := l.refresh(ctx); err != nil {
			return nil, err
		}
	case use == Change:
		l.reader.refresh(ctx)
	case time.Since(set.read) > 2*loginInterval:
		awaitFor(ctx, l.reader.request().done, viewWait)
	}

	found := l.current.Load().tokens[hash]
	credential := l.principal(found)
	if credential == nil {
		return nil, serve.Errorf(serve.Unauthenticated, "the login has ended: log in again")
	}
	if use != Refresh {
		l.own().TouchOwn(found.session)
	}

	p := *credential
	p.Valid = func() bool {
		l.reader.repeat(loginInterval)
		return l.principal(l.current.Load().tokens[hash]) != nil && (credential.Valid == nil || credential.Valid())
	}

	p.Valid() // notes the use of the key
	return &Viewer{&p, found.id(), found.AuthenticatedAt.AsTime()}, nil
}

// principal returns the principal of a login's credential. It returns nil if one is nil, or if either has ended.
func (l *Logins) principal(one *login) *access.Principal {
	store := l.keys.store
	provider := l.keys.provider
	switch {
	case one == nil || store.now().UnixMilli() >= one.session.ExpiresAtMs:
	case len(one.KeySelector) == len(selector{}):
		if x := store.current.Load().secrets[selector(one.KeySelector)]; store.valid(x) {
			return x.principal
		}
	case provider != nil && one.Issuer == provider.Issuer:
		if grants := provider.grants(one.ClaimValues); len(grants) > 0 {
			return &access.Principal{Name: one.Principal, Person: one.Person, Grants: grants}
		}
	}

	return nil
}

// all returns the current logins.
func (l *Logins) all(ctx context.Context) ([]*login, error) {
	l.connect()
	err := l.refresh(ctx)
	return l.current.Load().list, err
}

func (l *Logins) list(ctx context.Context, _ *pb.ListLoginsRequest) (*pb.ListLoginsResponse, error) {
	all, err := l.all(ctx)
	if err != nil {
		return nil, err
	}

	caller := access.From(ctx)
	answer := new(pb.ListLoginsResponse)
	for _, one := range all {
		if p := l.principal(one); p != nil && sees(caller, p) {
			answer.Logins = append(answer.Logins, one.describe(p))
		}
	}
	return answer, nil
}

// sees reports whether a caller may see the logins of p.
func sees(caller, p *access.Principal) bool {
	return caller.Name == p.Name || (caller.MayAll(access.Read, access.Keys, "") && !slices.ContainsFunc(p.Grants, hiddenFrom(caller)))
}

func (l *Logins) end(ctx context.Context, q *pb.EndLoginRequest) (*pb.Login, error) {
	all, err := l.all(ctx)
	if err != nil {
		return nil, err
	}

	var found *login
	if i := slices.IndexFunc(all, func(one *login) bool { return one.id() == q.Id }); i >= 0 {
		found = all[i]
	}

	caller := access.From(ctx)
	p := l.principal(found)
	switch own := p != nil && p.Name == caller.Name; {
	case own:
	case !caller.MayAll(access.Admin, access.Keys, ""):
		err = serve.Deny(caller, access.Admin, access.Keys, "*")
	case p == nil || !sees(caller, p):
		err = serve.Errorf(serve.NotFound, "there is no such login, or it has ended")
	default:
		err = covers(caller, p.Grants)
	}

	if err != nil {
		return nil, err
	}

	defer l.announce(ctx) // also if the outcome is unknown
	return found.describe(p), l.own().EndOwn(ctx, found.session)
}

func (l *login) describe(p *access.Principal) *pb.Login {
	at := func(ms int64) *timestamppb.Timestamp { return serve.Timestamp(fsm.Time(ms)) }
	return &pb.Login{
		Id: l.id(), Principal: p.Name, Person: p.Person, Grants: texts(p.Grants), Address: l.Address, UserAgent: l.UserAgent,
		CreatedAt: at(l.session.CreatedAtMs), LastUsedAt: at(l.session.LastSeenAtMs), ExpiresAt: at(l.session.ExpiresAtMs),
	}
}
