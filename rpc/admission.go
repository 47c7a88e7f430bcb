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
	"github.com/holdfastdb/holdfast/rpc/security/strangers"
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

type proxiedKey struct{}

// beginProxied applies the limits per address to a request that a trusted proxy forwards for a client. The returned context
// carries the request for proxiedOf.
func beginProxied(ctx context.Context, client netip.Addr, usesConnection bool) (context.Context, error) {
	c := connectionOf(ctx)
	if c == nil || c.stranger == nil {
		return ctx, nil
	}

	request, ok := c.stranger.BeginProxied(client, usesConnection)
	if !ok {
		return ctx, serve.StatusOf(errStranger)
	}
	return context.WithValue(ctx, proxiedKey{}, request), nil
}

// proxiedOf returns the request that beginProxied has admitted, or nil.
func proxiedOf(ctx context.Context) *strangers.Proxied {
	request, _ := ctx.Value(proxiedKey{}).(*strangers.Proxied)
	return request
}

// trust records that the credential of a request was accepted. Clients without grants still count as unauthenticated, and so do
// anonymous ones who may only look at the cluster. Other anonymous readers do once half of the limit is in use. It returns the
// error of connection.trust.
func (s *Server) trust(ctx context.Context, p *access.Principal) error {
	c, isAnonymous := connectionOf(ctx), p.Name == access.AnonymousName
	if c == nil || !slices.ContainsFunc(p.Grants, func(g access.Grant) bool { return !isAnonymous || g.Area != access.Cluster }) {
		return nil
	}

	proxiedOf(ctx).Trust()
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

	if client, ok := s.forwardedCaller(ctx, info.Header.Get("x-forwarded-for")); ok {
		var err error
		ctx, err = beginProxied(ctx, client.Addr(), false)
		if err != nil {
			return ctx, err
		}
	}

	c := strangerOf(ctx)
	if c == nil {
		return ctx, nil
	}
	concurrent := maxStreams
	if strings.Contains(info.FullMethodName, "grpc.health.v1.Health/") {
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
		if client, ok := s.forwardedClient(r); ok {
			ctx, err := beginProxied(r.Context(), client.Addr(), true)
			if err != nil {
				writeProblem(ctx, nil, nil, w, r, err)
				return
			}
			defer proxiedOf(ctx).End()

			r = r.WithContext(ctx) // a copy, because a handler must not change the request that it was given
			r.RemoteAddr = client.String()
		}

		if c := connectionOf(r.Context()); c != nil {
			c.handlers.Add(1)
			defer c.handlers.Add(-1)
		}

		if len(r.Header) > maxHeaderNames {
			w.Header().Set("Connection", "close")
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(serve.Invalidf("the request has more than %d headers", maxHeaderNames)))
			return
		}
		if c := strangerOf(r.Context()); c != nil {
			if !c.stranger.Begin(1) {
				w.Header().Set("Connection", "close")
				writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(errStranger))
				return
			}
			defer c.stranger.End()
		}
		next.ServeHTTP(w, r)
	})
}
