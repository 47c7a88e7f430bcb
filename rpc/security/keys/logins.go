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
	loginIdleTimeout = 30 * time.Minute
	loginMaxLifetime = 12 * time.Hour
	// loginPrefix begins every login token. It lets the audit log recognize and redact a token that was sent in place of a login id.
	loginPrefix = "hfc_"
	// maxLoginsPerPrincipal keeps one principal from evicting the logins of all others.
	maxLoginsPerPrincipal = 32
	// maxAllLogins is the session limit of the reserved user that owns all logins. Beyond it, the oldest login would be evicted.
	maxAllLogins = 1000

	topicLogins = "keys/logins"
	// loginReloadInterval is how often a node with logged-in users reloads the logins, in case it missed a broadcast.
	loginReloadInterval = time.Second
	// minLoginReloadInterval is the minimum time between reloads, which unknown tokens can trigger.
	minLoginReloadInterval = 50 * time.Millisecond
	broadcastTimeout       = 500 * time.Millisecond
	// viewReloadTimeout is how long a page view waits for a stale copy of the logins to be reloaded.
	viewReloadTimeout = 50 * time.Millisecond
)

// sessionStore is the part of the sessions engine that stores console logins.
type sessionStore interface {
	CreateOwn(ctx context.Context, profile []byte, idleTimeout, maxLifetime time.Duration) error
	ListOwn(context.Context) ([]*sessionspb.HeldSession, error)
	TouchOwn(*sessionspb.HeldSession)
	EndOwn(context.Context, *sessionspb.HeldSession) error
}

// Logins manages console logins. A login is a session that refers to a credential and has no grants of its own. Each node checks
// tokens against a local copy of all logins, so the console keeps working while their shard is unavailable.
type Logins struct {
	keys      *service
	sessions  atomic.Pointer[sessionStore] // nil until the node is open
	reloader  *refresher                   // reloads the field current
	current   atomic.Pointer[loginSet]
	createSem chan struct{} // serializes eviction and creation of logins
}

// loginSet is a copy of all logins. It is immutable.
type loginSet struct {
	loadedAt time.Time // when loading this copy began
	list     []*login  // newest first
	tokens   map[digest]*login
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

// The values of Use.
const (
	Refresh Use = iota // a live update, which does not reset the idle timeout
	View               // a page view
	Change             // a mutation; Check first tries to reload the logins from their shard
)

func newLogins(s *service) *Logins {
	l := &Logins{keys: s, createSem: make(chan struct{}, 1)}
	l.current.Store(new(loginSet))
	l.reloader = newRefresher(minLoginReloadInterval, l.read)
	s.store.node.HandleGather(topicLogins, func([]byte) ([]byte, error) { return nil, l.refresh(context.Background()) })
	return l
}

// LoginsOf returns the logins of a node whose services are all open.
func LoginsOf(table *serve.Table) (*Logins, error) {
	s, found := serve.EngineOf[*service](table)
	if !found {
		return nil, errors.New("the node has no service for keys")
	}
	s.logins.connect()
	return s.logins, nil
}

// connect looks up the sessions engine. The broadcast handler cannot do this, because a broadcast may arrive while the service
// table is still being built.
func (l *Logins) connect() {
	if own, found := serve.EngineOf[sessionStore](l.keys.store.table); found {
		l.sessions.Store(&own)
	}
}

func (l *Logins) sessionStore() sessionStore { return *l.sessions.Load() }

var errLoginsUnavailable = serve.Errorf(serve.Unavailable, "the shard with the console's logins does not respond: try again, or use the command line")

func (l *Logins) read(ctx context.Context) error {
	if l.sessions.Load() == nil {
		return errLoginsUnavailable
	}

	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	set := &loginSet{loadedAt: time.Now(), tokens: make(map[digest]*login)}
	sessions, err := l.sessionStore().ListOwn(ctx)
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
	if !l.reloader.refresh(ctx) {
		return errLoginsUnavailable
	}
	return nil
}

// broadcastReload broadcasts topicLogins, which makes every node reload the logins.
func (l *Logins) broadcastReload(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), broadcastTimeout)
	defer cancel()
	l.keys.store.node.Broadcast(ctx, topicLogins, nil)
}

// WithKey creates a login for an API key and returns the login's token.
func (l *Logins) WithKey(ctx context.Context, key string, b Browser) (string, error) {
	if !strings.HasPrefix(key, prefix) { // make authenticate reject a JWT, because the login could outlive it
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
	stored.UserAgent = strings.ToValidUTF8(b.UserAgent[:min(len(b.UserAgent), maxLabelBytes)], "")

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

	l.broadcastReload(ctx)
	return token, nil
}

// store creates the session for a login, after evicting any logins that exceed the limits.
func (l *Logins) store(ctx context.Context, stored *pb.StoredLogin) error {
	select {
	case l.createSem <- struct{}{}:
		defer func() { <-l.createSem }()
	case <-ctx.Done():
		return ctx.Err()
	}

	if err := l.refresh(ctx); err != nil {
		return err
	}

	for _, old := range l.toEvict(access.From(ctx)) {
		if err := l.sessionStore().EndOwn(ctx, old.session); err != nil {
			return err
		}
	}

	profile, err := stored.MarshalVT()
	if err != nil {
		return err
	}
	return l.sessionStore().CreateOwn(ctx, profile, loginIdleTimeout, loginMaxLifetime)
}

// toEvict returns the logins to evict before p gets a new one:
//   - p's oldest logins, if p has reached maxLoginsPerPrincipal;
//   - logins whose API key is no longer valid, once more than half of maxAllLogins are in use;
//   - the oldest login of p's tenant, if the tenant has at least as many logins as the cluster has room left for.
func (l *Logins) toEvict(p *access.Principal) (evicted []*login) {
	var tenantLogins []*login
	free := maxAllLogins
	own := 0
	for _, other := range l.current.Load().list {
		holder := l.principal(other)
		if other.Principal == p.Name {
			own++
		}

		overHalfFull := len(l.current.Load().list) > maxAllLogins/2
		if (other.Principal == p.Name && own >= maxLoginsPerPrincipal) || (holder == nil && len(other.KeySelector) > 0 && overHalfFull) {
			evicted = append(evicted, other)
			continue
		}

		free--
		if holder.AccountName() == p.AccountName() {
			tenantLogins = append(tenantLogins, other)
		}
	}

	if len(tenantLogins) > 0 && len(tenantLogins) >= free {
		evicted = append(evicted, tenantLogins[len(tenantLogins)-1])
	}
	return evicted
}

// Check validates a login token and returns its holder.
func (l *Logins) Check(ctx context.Context, token string, use Use) (*Viewer, error) {
	hash := digest(sha256.Sum256([]byte(token)))
	if _, err := l.keys.store.freshSnapshot(ctx); err != nil {
		return nil, err
	}

	switch set := l.current.Load(); {
	case l.principal(set.tokens[hash]) == nil: // the login may be new, or another node may have extended its idle timeout
		if err := l.refresh(ctx); err != nil {
			return nil, err
		}
	case use == Change:
		l.reloader.refresh(ctx)
	case time.Since(set.loadedAt) > 2*loginReloadInterval:
		awaitFor(ctx, l.reloader.request().done, viewReloadTimeout)
	}

	found := l.current.Load().tokens[hash]
	credential := l.principal(found)
	if credential == nil {
		return nil, serve.Errorf(serve.Unauthenticated, "the login has ended: log in again")
	}
	if use != Refresh {
		l.sessionStore().TouchOwn(found.session)
	}

	p := *credential
	p.Valid = func() bool {
		l.reloader.requestIfOlderThan(loginReloadInterval)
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
	return caller.Name == p.Name || (caller.MayAll(access.Read, access.Keys, "") && !slices.ContainsFunc(p.Grants, unreadableBy(caller)))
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

	defer l.broadcastReload(ctx) // even if the outcome is unknown
	return found.describe(p), l.sessionStore().EndOwn(ctx, found.session)
}

func (l *login) describe(p *access.Principal) *pb.Login {
	at := func(ms int64) *timestamppb.Timestamp { return serve.Timestamp(fsm.Time(ms)) }
	return &pb.Login{
		Id: l.id(), Principal: p.Name, Person: p.Person, Grants: grantStrings(p.Grants), Address: l.Address, UserAgent: l.UserAgent,
		CreatedAt: at(l.session.CreatedAtMs), LastUsedAt: at(l.session.LastSeenAtMs), ExpiresAt: at(l.session.ExpiresAtMs),
	}
}
