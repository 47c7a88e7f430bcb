package rpc

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// MaxHeaderBytes is the maximum total size of a request's headers, for both HTTP and gRPC.
const MaxHeaderBytes = 32 << 10

// maxHeaderNames limits the number of distinct headers in an HTTP request, because a tiny header takes far more memory than
// its size on the wire.
const maxHeaderNames = 128

const (
	// maxStreams limits the concurrent gRPC streams on one connection.
	maxStreams = 256
	// maxHealthStreams is the stricter limit that applies to health checks on an unauthenticated connection. They are the only streams
	// that a client can keep open without a credential.
	maxHealthStreams = 8
)

// credentialCheckInterval is how often a connection's most recent credential is revalidated. It is longer than a long poll, so that
// closing the connection does not cut off other clients that share it through a proxy.
const credentialCheckInterval = 90 * time.Second

var errPublicConnections = fmt.Errorf("%w: this ticket or address has too many connections: close some of them", fsm.ErrOverloaded)

var errUnauthenticatedLimit = fmt.Errorf("%w: too many requests without a credential from this address", fsm.ErrOverloaded)

// unauthenticatedConnOf returns the connection of an HTTP request or gRPC call if it is still unauthenticated, and nil
// otherwise.
func unauthenticatedConnOf(ctx context.Context) *connection {
	if c := connectionOf(ctx); c != nil && c.unauthenticated.Load() {
		return c
	}
	return nil
}

// connectionOf returns the connection of an HTTP request or gRPC call, or nil if it was not accepted by a LimitedListener.
func connectionOf(ctx context.Context) *connection {
	addr, ok := ctx.Value(remoteKey{}).(net.Addr)
	if !ok {
		if p, ok := peer.FromContext(ctx); ok {
			addr = p.Addr
		}
	}

	remote, _ := addr.(remoteAddr)
	return remote.connection
}

type chargeKey struct{}

// chargeAddress applies the per-address limits to a single request; see preauth.Conn.BeginRequest. Use chargeOf to get the
// charge from the returned context.
func chargeAddress(ctx context.Context, client netip.Addr, needsSlot bool, isExempt func() bool) (context.Context, error) {
	c := connectionOf(ctx)
	if c == nil || c.preauthConn == nil {
		return ctx, nil
	}

	charge, ok := c.preauthConn.BeginRequest(client, needsSlot, isExempt)
	if !ok {
		return ctx, errUnauthenticatedLimit
	}
	return context.WithValue(ctx, chargeKey{}, charge), nil
}

// chargeOf returns the charge that chargeAddress recorded for a request, or nil.
func chargeOf(ctx context.Context) *preauth.Request {
	charge, _ := ctx.Value(chargeKey{}).(*preauth.Request)
	return charge
}

// trust records that a request's credential was accepted, and promotes its connection to authenticated if the principal
// qualifies. It returns the error from connection.trust.
func (s *Server) trust(ctx context.Context, p *access.Principal) error {
	c := connectionOf(ctx)
	if c == nil {
		return nil
	}

	// A principal without grants stays unauthenticated. So does an anonymous client that can only view the cluster.
	isAnonymous := p.Name == access.AnonymousName
	qualifies := func(g access.Grant) bool { return !isAnonymous || g.Area != access.Cluster }
	if !slices.ContainsFunc(p.Grants, qualifies) {
		return nil
	}

	chargeOf(ctx).Trust()
	if !isAnonymous {
		return c.trust(p, p.Account())
	}

	// Anonymous read-only clients are promoted only while less than half of the connection limit is in use.
	if c.unauthenticated.Load() && p.ReadOnly() && c.listener.isHalfFull() {
		return nil
	}
	return c.trust(p, access.AccountOf(ctx))
}

// trust moves the connection from the preauth limits to those of its LimitedListener, where unauthenticated clients
// cannot evict it. c may be nil.
//
// If account is public and at its connection limit, an unauthenticated connection stays unauthenticated. Any other
// connection has no such fallback, so trust returns errPublicConnections.
func (c *connection) trust(p *access.Principal, account access.Account) error {
	if c == nil {
		return nil
	}
	c.principal.Store(p)

	// Fast path without the lock: the connection is already authenticated, and no public account is involved.
	if !account.Public && !c.unauthenticated.Load() && !c.isPublic.Load() {
		return nil
	}

	l := c.listener
	l.mu.Lock()
	defer l.mu.Unlock()

	if c.closed {
		return nil
	}

	if !account.Public {
		c.leavePublic()
	} else if !c.joinPublic(account.Name) {
		if c.unauthenticated.Load() {
			return nil
		}
		return errPublicConnections
	}

	if !c.unauthenticated.Load() {
		return nil
	}

	// Promote the connection. It now counts against this listener's limit, so an idle connection may have to be evicted.
	c.preauthConn.Trust()
	c.unauthenticated.Store(false)
	if old := l.nextToClose(); old != nil && l.isFull() {
		old.evict()
	}

	c.served = true
	c.markIdle()
	c.watchCredential(nil)
	return nil
}

// joinPublic counts the connection against a public account, evicting another public connection if necessary. It returns
// false if the limit does not allow that. The caller must hold the listener's mutex.
func (c *connection) joinPublic(account string) bool {
	l := c.listener
	if c.isPublic.Load() && c.account == account {
		return true
	}

	// Fair share: an account's connections are limited to twice the unused part of maxPublic. A public account must never cause the
	// eviction of a client with an API key.
	free := l.maxPublic - l.publicConns
	if c.isPublic.Load() {
		free++
	}

	overFairShare := l.byAccount[account] >= 2*free
	if overFairShare || (c.unauthenticated.Load() && l.isFull()) {
		victim := l.publicVictim(c, account)
		if victim == nil {
			return false
		}
		victim.evict()
	}

	c.leavePublic()
	c.account = account
	c.isPublic.Store(true)
	l.publicConns++
	l.byAccount[account]++
	return true
}

// leavePublic undoes joinPublic. The caller holds the listener's mutex.
func (c *connection) leavePublic() {
	if !c.isPublic.Swap(false) {
		return
	}

	l := c.listener
	l.publicConns--
	l.byAccount[c.account]--
	if l.byAccount[c.account] == 0 {
		delete(l.byAccount, c.account)
	}
}

// publicVictim returns an idle public connection to evict so that c can join the given account, or nil if there is none. The
// caller must hold l.mu.
func (l *LimitedListener) publicVictim(c *connection, account string) *connection {
	var victim *connection
	own := l.byAccount[account]
	most := own

	for e := l.idle.Front(); e != nil; e = e.Next() {
		other, _ := e.Value.(*connection)
		if other == c || !other.isPublic.Load() {
			continue
		}

		// Closing a connection between two requests costs its client only a handshake.
		isUnused := other.handlers.Load() == 0
		if isUnused && (other.account == account || own < l.maxPublic/2) {
			return other
		}

		// Otherwise, evict the oldest stream or download of the account with the most connections.
		if n := l.byAccount[other.account]; n > most {
			victim = other
			most = n
		}
	}
	return victim
}

// watchCredential periodically revalidates the connection's most recent credential, and closes the connection if the same
// principal fails two checks in a row. Without this, the holder of a revoked key could keep its connections forever.
//
// lastInvalid is the principal that failed the previous check, or nil. The caller must hold the listener's mutex.
func (c *connection) watchCredential(lastInvalid *access.Principal) {
	c.credentialTimer = time.AfterFunc(credentialCheckInterval, func() {
		p := c.principal.Load()
		valid := p.Valid == nil || p.Valid()

		c.listener.mu.Lock()
		defer c.listener.mu.Unlock()

		switch {
		case c.closed:
		case valid:
			c.watchCredential(nil)
		case p == lastInvalid:
			c.evict()
		default:
			c.watchCredential(p)
		}
	})
}

// admitCall applies the limits for unauthenticated clients to a gRPC call. It is a tap handle: gRPC runs it on the
// connection's reader, before the call gets its own goroutine.
func (s *Server) admitCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	ctx = withSentinel(withHeaders(ctx, info.Header))

	isHealthCheck := strings.Contains(info.FullMethodName, "grpc.health.v1.Health/")

	if client, ok := s.forwardedGRPCClient(ctx, info.Header.Get("x-forwarded-for")); ok {
		// A tap handle must not block, so it can only check that a credential is present. That is enough, because every call
		// except a health check fails later if its credential is invalid.
		hasCredential := func() bool {
			token, _ := tokenOf(info.Header.Get("authorization"), info.Header.Get("x-api-key"))
			return token != "" && !isHealthCheck
		}

		var err error
		ctx, err = chargeAddress(ctx, client.Addr(), false, hasCredential)
		if err != nil {
			return ctx, serve.StatusOf(err)
		}
	}

	c := unauthenticatedConnOf(ctx)
	if c == nil {
		return ctx, nil
	}

	concurrent := maxStreams
	if isHealthCheck {
		concurrent = maxHealthStreams
	}
	if !c.preauthConn.Begin(concurrent) {
		return ctx, serve.StatusOf(errUnauthenticatedLimit)
	}

	context.AfterFunc(ctx, c.preauthConn.End)
	return ctx, nil
}

// withAdmission applies the limits for unauthenticated clients to HTTP requests. It runs before the other checks on every
// listener, so it also replaces the address of a trusted proxy with that of the client behind it.
func (s *Server) withAdmission(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		client, isProxied := s.forwardedClient(r)
		if isProxied {
			r = r.WithContext(r.Context()) // a handler must not change the request that it was given
			r.RemoteAddr = client.String()
		}

		c := connectionOf(r.Context())
		if c != nil {
			c.handlers.Add(1)
			defer c.handlers.Add(-1)
		}

		if len(r.Header) > maxHeaderNames {
			s.rejectBeforeRouting(w, r, serve.Invalidf("the request has more than %d headers", maxHeaderNames))
			return
		}

		// On a proxy's or a public client's connection, an earlier request's credential proves nothing about this request,
		// so each one is charged separately.
		if isProxied || (c != nil && c.isPublic.Load()) {
			ctx, err := chargeAddress(r.Context(), clientOf(r).Addr(), isProxied, func() bool { return s.hasValidKey(r) })
			if err != nil {
				s.rejectBeforeRouting(w, r, err)
				return
			}
			defer chargeOf(ctx).Release()
			r = r.WithContext(ctx)
		}

		if c != nil && c.unauthenticated.Load() {
			if !c.preauthConn.Begin(1) {
				s.rejectBeforeRouting(w, r, errUnauthenticatedLimit)
				return
			}
			defer c.preauthConn.End()
		}
		next.ServeHTTP(w, r)
	})
}

// hasValidKey reports whether a request carries a valid API key or JWT that has grants. Such a request is exempt from the
// per-address limits, so that unauthenticated clients at the same address cannot lock it out.
func (s *Server) hasValidKey(r *http.Request) bool {
	if port, ok := r.Context().Value(signedPortKey{}).(*serve.SignedPort); ok {
		return s.hasKnownAccessKey(port, r)
	}

	token, _ := tokenOf(r.Header["Authorization"], r.Header["X-Api-Key"])
	if token == "" {
		return false
	}
	p, err := s.Authenticate(r.Context(), credentialOf(token, nil, clientOf(r)), true)
	return err == nil && len(p.Grants) > 0
}

// rejectBeforeRouting responds with an error to a request that has not been routed yet. It closes the connection, which would otherwise stay
// open until the client has sent the body.
func (s *Server) rejectBeforeRouting(w http.ResponseWriter, r *http.Request, err error) {
	if route, ok := s.routes.find(r); ok {
		route.setCORSHeaders(w) // or a web page could not read the error
	}
	w.Header().Set("Connection", "close")
	writeProblem(w, r, serve.StatusOf(err))
}
