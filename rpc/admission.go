package rpc

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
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

// trust records that the credential of a request was accepted. From now on, its connection counts towards the limit of
// its Connections, and strangers cannot displace it. Callers without grants remain strangers, and so do anonymous ones
// who may only look at the cluster. Other anonymous readers do once half of the limit is in use.
func (s *Server) trust(ctx context.Context, p *access.Principal) {
	c, isAnonymous := connectionOf(ctx), p.Name == access.AnonymousName
	if c == nil || !slices.ContainsFunc(p.Grants, func(g access.Grant) bool { return !isAnonymous || g.Area != access.Cluster }) {
		return
	}
	if c.caller.Store(p); !c.uncounted.Load() {
		return
	}
	l := c.all
	l.mu.Lock()
	defer l.mu.Unlock()
	if isAnonymous && p.ReadOnly() && l.busy+l.idle.Len() >= l.working/2 {
		return
	}
	c.stranger.Trust()
	if !c.uncounted.Swap(false) || c.gone {
		return
	}
	if first := l.idle.Front(); first != nil && l.full() {
		old, _ := first.Value.(*connection)
		old.evict()
	}
	c.served = true
	c.rest()
	c.watchCaller(nil)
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

// admitCall applies the limits for strangers to a gRPC call before it gets a goroutine.
func admitCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	ctx = withMarker(withHeaders(ctx, info.Header))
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

// admitted applies the limits for strangers to HTTP requests.
func admitted(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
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
