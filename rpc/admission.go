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

// MaxHeaderBytes limits the headers of a request, over HTTP and gRPC.
const MaxHeaderBytes = 32 << 10

// maxHeaderNames limits the different headers of an HTTP request. Tiny ones need much more memory than their text.
const maxHeaderNames = 128

// maxStreams limits the streams of a connection. Strangers can keep only health checks open, and at most healthStreams.
const maxStreams, healthStreams = 256, 8

// callerInterval is how often the last credential of a connection is checked. It is longer than a long poll, because
// other callers may share the connection through a proxy.
const callerInterval = 90 * time.Second

var errPublicConnections = fmt.Errorf("%w: this ticket or address has too many connections: close some of them", fsm.ErrOverloaded)

var errStranger = fmt.Errorf("%w: too many requests without a credential from this address", fsm.ErrOverloaded)

// strangerOf returns the connection of an HTTP request or a gRPC call if no credential was accepted on it yet, or nil.
func strangerOf(ctx context.Context) *connection {
	if c := connectionOf(ctx); c != nil && c.uncounted.Load() {
		return c
	}
	return nil
}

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

// chargeAddress applies the limits per address to a single request; see preauth.Conn.BeginRequest. The returned context
// carries the charge for chargeOf.
func chargeAddress(ctx context.Context, client netip.Addr, needsSlot bool, isExempt func() bool) (context.Context, error) {
	c := connectionOf(ctx)
	if c == nil || c.stranger == nil {
		return ctx, nil
	}

	charge, ok := c.stranger.BeginRequest(client, needsSlot, isExempt)
	if !ok {
		return ctx, errStranger
	}
	return context.WithValue(ctx, chargeKey{}, charge), nil
}

// chargeOf returns what chargeAddress has charged for a request, or nil.
func chargeOf(ctx context.Context) *preauth.Request {
	charge, _ := ctx.Value(chargeKey{}).(*preauth.Request)
	return charge
}

// trust records that the credential of a request was accepted. Clients without grants still count as unauthenticated, and so do
// anonymous ones who may only look at the cluster. Other anonymous readers do once half of the limit is in use. It returns the
// error of connection.trust.
func (s *Server) trust(ctx context.Context, p *access.Principal) error {
	c := connectionOf(ctx)
	isAnonymous := p.Name == access.AnonymousName
	if c == nil || !slices.ContainsFunc(p.Grants, func(g access.Grant) bool { return !isAnonymous || g.Area != access.Cluster }) {
		return nil
	}

	chargeOf(ctx).Trust()
	if !isAnonymous {
		return c.trust(p, p.Account())
	}

	if c.uncounted.Load() && p.ReadOnly() && c.all.isHalfFull() {
		return nil
	}
	return c.trust(p, access.AccountOf(ctx))
}

// trust makes a connection, which may be nil, count towards the limit of its Connections, where unauthenticated clients cannot evict it.
//
// A public account may be at its limit. The connection then still counts as unauthenticated. If it no longer does, or if the
// listener has none, trust returns errPublicConnections.
func (c *connection) trust(p *access.Principal, account access.Account) error {
	if c == nil {
		return nil
	}
	c.caller.Store(p)
	if !account.Public && !c.uncounted.Load() && !c.isPublic.Load() {
		return nil
	}

	l := c.all
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case c.gone:
		return nil
	case !account.Public:
		c.leavePublic()
	case c.joinPublic(account.Name):
	case c.uncounted.Load():
		return nil
	default:
		return errPublicConnections
	}
	if !c.uncounted.Load() {
		return nil
	}

	c.stranger.Trust()
	c.uncounted.Store(false)
	if old := l.nextToClose(); old != nil && l.full() {
		old.evict()
	}
	c.served = true
	c.rest()
	c.watchCaller(nil)
	return nil
}

// joinPublic counts the connection against a public account, and reports whether there was room. The caller holds the
// listener's mutex.
func (c *connection) joinPublic(account string) bool {
	l := c.all
	if c.isPublic.Load() && c.account == account {
		return true
	}

	// An account may have twice as many connections as it leaves free, and must not displace a client with a key.
	free := l.maxPublic - l.public
	if c.isPublic.Load() {
		free++
	}
	if l.byAccount[account] >= 2*free || (c.uncounted.Load() && l.full()) {
		victim := l.publicVictim(c, account)
		if victim == nil {
			return false
		}
		victim.evict()
	}

	c.leavePublic()
	c.account = account
	c.isPublic.Store(true)
	l.public++
	l.byAccount[account]++
	return true
}

// leavePublic undoes joinPublic. The caller holds the listener's mutex.
func (c *connection) leavePublic() {
	if !c.isPublic.Swap(false) {
		return
	}

	l := c.all
	l.public--
	l.byAccount[c.account]--
	if l.byAccount[c.account] == 0 {
		delete(l.byAccount, c.account)
	}
}

// publicVictim returns the idle public connection that c may replace on behalf of an account, or nil. The caller holds the mutex.
func (l *Connections) publicVictim(c *connection, account string) *connection {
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

		// Otherwise the oldest stream or download of the largest account ends.
		if n := l.byAccount[other.account]; n > most {
			victim = other
			most = n
		}
	}
	return victim
}

// watchCaller closes the connection when two checks in a row find that its last credential has ended. The holder of a
// revoked key could otherwise keep its places for ever. ended is the result of the previous check. The caller holds the
// listener's mutex.
func (c *connection) watchCaller(ended *access.Principal) {
	c.watch = time.AfterFunc(callerInterval, func() {
		p := c.caller.Load()
		valid := p.Valid == nil || p.Valid()

		c.all.mu.Lock()
		defer c.all.mu.Unlock()

		switch {
		case c.gone:
		case valid:
			c.watchCaller(nil)
		case p == ended:
			c.evict()
		default:
			c.watchCaller(p)
		}
	})
}

// admitCall applies the limits for unauthenticated clients to a gRPC call before it gets a goroutine.
func (s *Server) admitCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	ctx = withMarker(withHeaders(ctx, info.Header))

	isHealthCheck := strings.Contains(info.FullMethodName, "grpc.health.v1.Health/")

	if client, ok := s.forwardedCaller(ctx, info.Header.Get("x-forwarded-for")); ok {
		// This function must not block, so it cannot check a credential. All calls except health checks fail if theirs is invalid.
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

	c := strangerOf(ctx)
	if c == nil {
		return ctx, nil
	}
	concurrent := maxStreams
	if isHealthCheck {
		concurrent = healthStreams
	}
	if !c.stranger.Begin(concurrent) {
		return ctx, serve.StatusOf(errStranger)
	}
	context.AfterFunc(ctx, c.stranger.End)
	return ctx, nil
}

// admitted applies the limits for unauthenticated clients to HTTP requests. It is the first handler of every listener, so it also
// replaces the address of a trusted proxy by that of its client.
func (s *Server) admitted(next http.Handler) http.Handler {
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
			s.rejectAtEdge(w, r, serve.Invalidf("the request has more than %d headers", maxHeaderNames))
			return
		}

		// On these connections, the credential of an earlier request says nothing about this one.
		if isProxied || (c != nil && c.isPublic.Load()) {
			ctx, err := chargeAddress(r.Context(), clientOf(r).Addr(), isProxied, func() bool { return s.hasValidKey(r) })
			if err != nil {
				s.rejectAtEdge(w, r, err)
				return
			}
			defer chargeOf(ctx).Release()
			r = r.WithContext(ctx)
		}

		if c != nil && c.uncounted.Load() {
			if !c.stranger.Begin(1) {
				s.rejectAtEdge(w, r, errStranger)
				return
			}
			defer c.stranger.End()
		}
		next.ServeHTTP(w, r)
	})
}

// hasValidKey reports whether a request has an API key or a JWT with grants. Such a client must not be locked out by
// unauthenticated ones that share its address.
func (s *Server) hasValidKey(r *http.Request) bool {
	// A signature covers the body, so it cannot be checked yet. Such a port serves nothing before it has checked it.
	if r.Context().Value(signedPortKey{}) != nil {
		return r.Header.Get("Authorization") != ""
	}

	token, _ := tokenOf(r.Header["Authorization"], r.Header["X-Api-Key"])
	if token == "" {
		return false
	}
	p, err := s.Identify(r.Context(), credentialOf(token, nil, clientOf(r)), true)
	return err == nil && len(p.Grants) > 0
}

// rejectAtEdge responds with an error before a request is routed. It closes the connection, which would otherwise stay open until
// the client has sent the body.
func (s *Server) rejectAtEdge(w http.ResponseWriter, r *http.Request, err error) {
	if route, ok := s.routes.find(r); ok {
		route.setCORSHeaders(w) // or a web page could not read the error
	}
	w.Header().Set("Connection", "close")
	writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
}
