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
	// maxLogins is the limit per principal, so that one principal cannot evict the logins of all others.
	maxLogins = 32
	// maxAllLogins is the session limit of the reserved user that owns all logins. Beyond it, the oldest login would be evicted.
	maxAllLogins = 1000

	topicLogins = "keys/logins"
	// loginInterval is how often a node with active viewers reloads the logins, in case it missed a broadcast.
	loginInterval = time.Second
	// loginPause is the minimum time between reloads, which unknown tokens can trigger.
	loginPause   = 50 * time.Millisecond
	announceWait = 500 * time.Millisecond
	// viewWait is how long a page view waits for a stale copy of the logins to be reloaded.
	viewWait = 50 * time.Millisecond
)

// ownSessions is the part of the sessions engine that stores console logins.
type ownSessions interface {
	CreateOwn(ctx context.Context, profile []byte, idle, life time.Duration) error
	ListOwn(context.Context) ([]*sessionspb.HeldSession, error)
	TouchOwn(*sessionspb.HeldSession)
	EndOwn(context.Context, *sessionspb.HeldSession) error
}

// Logins manages console logins. A login is a session that refers to a credential and has no grants of its own. Each node checks
// tokens against a local copy of all logins, so the console keeps working while their shard is unavailable.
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
	// Authenticated is when the person last proved their identity, or a time in the distant past if that is unknown.
	Authenticated time.Time
}

// Use is the kind of request for which a login token is presented.
type Use int

// The uses.
const (
	Refresh Use = iota // a live update, which does not reset the idle timeout
	View
	Change // a mutation, which first reloads the logins if their shard responds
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

// connect looks up the sessions engine. The broadcast handler cannot do this, because a broadcast may arrive while the service
// table is still being built.
func (l *Logins) connect() {
	if own, found := engine[ownSessions](l.keys.store.table); found {
		l.sessions.Store(&own)
	}
}

func (l *Logins) own() ownSessions { return *l.sessions.Load() }

var errLoginsUnavailable = serve.Errorf(serve.Unavailable, "the shard with the console's logins does not respond: try again, or use the command line")

func (l *Logins) read(ctx context.Context) error {
	if l.sessions.Load() == nil {
		return errLoginsUnavailable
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
		entry := &login{new(pb.StoredLogin), session}
		if entry.UnmarshalVT(session.Profile) == nil && entry.Cluster == cluster && len(entry.TokenSha256) == sha256.Size {
			set.list = append(set.list, entry)
			set.tokens[digest(entry.TokenSha256)] = entry
		}
	}

	slices.SortFunc(set.list, func(a, b *login) int { return cmp.Compare(b.session.CreatedAtMs, a.session.CreatedAtMs) })
	l.current.Store(set)
	return nil
}

func (l *Logins) refresh(ctx context.Context) error {
	if !l.reader.refresh(ctx) {
		return errLoginsUnavailable
	}
	return nil
}

// announce tells all nodes to reload the logins.
func (l *Logins) announce(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), announceWait)
	defer cancel()
	l.keys.store.node.Broadcast(ctx, topicLogins, nil)
}

// WithKey creates a login for an API key and returns the login's token.
func (l *Logins) WithKey(ctx context.Context, key string, b Browser) (string, error) {
	if !strings.HasPrefix(key, prefix) { // reject JWTs, because the login could outlive the token
		key = prefix
	}

	p, err := l.keys.authenticate(ctx, access.Credential{Token: key, Addr: b.Addr})
	if err != nil {
		return "", err
	}

	found := digest(sha256.Sum256([]byte(key))).selector()
	return l.create(ctx, p, b, &pb.StoredLogin{KeySelector: found[:], AuthenticatedAt: timestamppb.Now()})
}

// create fills in the remaining fields of stored, persists the login, writes an audit record and returns the login's token.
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
		if s.Hook != nil { // a hook cannot reject a call that has already executed
			_, _ = s.Hook.Around(ctx, call, func(context.Context) (proto.Message, error) { return nil, nil })
		}
	}

	l.announce(ctx)
	return token, nil
}

// store creates the session for a login, after evicting any logins that exceed the limits.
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

	for _, old := range l.toEvict(access.From(ctx)) {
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

// toEvict returns the logins to evict before p gets a new one:
//   - p's oldest logins, if p has reached maxLogins;
//   - logins whose API key is no longer valid, once more than half of maxAllLogins are in use;
//   - the oldest login of p's tenant, if the tenant's usage has reached the remaining free capacity.
func (l *Logins) toEvict(p *access.Principal) (ending []*login) {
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

// Check validates a login token and returns its holder.
func (l *Logins) Check(ctx context.Context, token string, use Use) (*Viewer, error) {
	hash := digest(sha256.Sum256([]byte(token)))
	if _, err := l.keys.store.freshSnapshot(ctx); err != nil {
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

	p.Valid() // records the use of the key
	return &Viewer{&p, found.id(), found.AuthenticatedAt.AsTime()}, nil
}

// principal returns the principal of a login's credential. It returns nil if the login is nil, or if the login or its credential
// is no longer valid.
func (l *Logins) principal(entry *login) *access.Principal {
	store := l.keys.store
	provider := l.keys.provider
	switch {
	case entry == nil || store.now().UnixMilli() >= entry.session.ExpiresAtMs:
	case len(entry.KeySelector) == len(selector{}):
		if x := store.current.Load().secrets[selector(entry.KeySelector)]; store.valid(x) {
			return x.principal
		}
	case provider != nil && entry.Issuer == provider.Issuer:
		if grants := provider.grants(entry.ClaimValues); len(grants) > 0 {
			return &access.Principal{Name: entry.Principal, Person: entry.Person, Grants: grants}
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
	resp := new(pb.ListLoginsResponse)
	for _, entry := range all {
		if p := l.principal(entry); p != nil && canSeeLogins(caller, p) {
			resp.Logins = append(resp.Logins, entry.describe(p))
		}
	}
	return resp, nil
}

// canSeeLogins reports whether caller may see the logins of p.
func canSeeLogins(caller, p *access.Principal) bool {
	return caller.Name == p.Name || (caller.MayAll(access.Read, access.Keys, "") && !slices.ContainsFunc(p.Grants, hiddenFrom(caller)))
}

func (l *Logins) end(ctx context.Context, req *pb.EndLoginRequest) (*pb.Login, error) {
	all, err := l.all(ctx)
	if err != nil {
		return nil, err
	}

	var found *login
	if i := slices.IndexFunc(all, func(entry *login) bool { return entry.id() == req.Id }); i >= 0 {
		found = all[i]
	}

	caller := access.From(ctx)
	p := l.principal(found)
	switch own := p != nil && p.Name == caller.Name; {
	case own:
	case !caller.MayAll(access.Admin, access.Keys, ""):
		err = serve.Deny(caller, access.Admin, access.Keys, "*")
	case p == nil || !canSeeLogins(caller, p):
		err = serve.Errorf(serve.NotFound, "there is no such login, or it has ended")
	default:
		err = checkGrants(caller, p.Grants)
	}

	if err != nil {
		return nil, err
	}

	defer l.announce(ctx) // even if the outcome is unknown
	return found.describe(p), l.own().EndOwn(ctx, found.session)
}

func (l *login) describe(p *access.Principal) *pb.Login {
	at := func(ms int64) *timestamppb.Timestamp { return serve.Timestamp(fsm.Time(ms)) }
	return &pb.Login{
		Id: l.id(), Principal: p.Name, Person: p.Person, Grants: grantStrings(p.Grants), Address: l.Address, UserAgent: l.UserAgent,
		CreatedAt: at(l.session.CreatedAtMs), LastUsedAt: at(l.session.LastSeenAtMs), ExpiresAt: at(l.session.ExpiresAtMs),
	}
}
