package rpc

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file handles requests for a serve.Protocol: a read-only HTTP protocol that a data type serves from memory, such as OFREP for flags.

// startWait is how long a serve.Protocol request waits for the node to open.
const startWait = 5 * time.Second

// withProtocol routes requests under the serve.Protocol's prefix to that protocol, and all others to next.
func (s *Server) withProtocol(next http.Handler) http.Handler {
	i := slices.IndexFunc(s.options.Types, func(t serve.Type) bool { return t.Protocol != nil })
	if i < 0 {
		return next
	}

	p := s.options.Types[i].Protocol
	s.segments.add(p.Prefix)

	rule := &serve.Rule{Area: s.options.Types[i].Area, Role: access.Read, Scope: serve.Filtered}
	denied := func(ctx context.Context, err error, names ...string) {
		if open := s.open.Load(); open != nil {
			open.table.ReportDenial(ctx, &serve.Call{Info: serve.Info{Rule: *rule, Name: p.Name, PlainNames: p.PlainNames}, Names: names}, err)
		}
	}

	protocol := allowOrigins(s.options.Origins, func(w http.ResponseWriter, r *http.Request) {
		r, err := s.admitProtocol(rule, r)
		switch {
		case serve.IsDenial(err):
			denied(r.Context(), err)
			challenge(w, r)
			p.Deny(w, r, err)
		case err != nil:
			p.NotReady(w, r, err)
		default:
			ctx := serve.OnDenial(r.Context(), denied)
			if r.Method != http.MethodGet { // not an event stream
				ctx = s.options.Tracer.Begin(ctx, p.Name)
				defer s.options.Metrics.requests.observeCall(ctx, rule.Area, p.Name, r, time.Now())
			}
			s.serveProtocol(p, w, r.WithContext(ctx))
		}
	})

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, p.Prefix) {
			protocol.ServeHTTP(w, r)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// admitProtocol authenticates a request, checks it against rule, and adds the principal and the rule to its context. If the
// node is still starting, it waits for up to startWait.
func (s *Server) admitProtocol(rule *serve.Rule, r *http.Request) (*http.Request, error) {
	r, err := s.identifyRequest(r)
	if errors.Is(err, errStarting) && s.waitOpen(r.Context()) != nil {
		r, err = s.identifyRequest(r)
	}
	if err != nil {
		return r, err
	}
	return r.WithContext(serve.WithRule(r.Context(), rule)), rule.Admit(access.From(r.Context()))
}

// serveProtocol serves an authorized request. Unlike other requests, it is served even if the limit on busy connections has
// been reached. Its connection is then not marked busy, so a new connection may evict it.
func (s *Server) serveProtocol(p *serve.Protocol, w http.ResponseWriter, r *http.Request) {
	open := s.waitOpen(r.Context())
	if open == nil {
		p.NotReady(w, r, s.notReady())
		return
	}

	addr, _ := r.Context().Value(remoteKey{}).(net.Addr)
	c, _ := beginRequest(addr)

	// A GET request is an event stream. Its connection is not marked busy, because long-lived streams could otherwise lock out
	// all other clients.
	if r.Method == http.MethodGet {
		c.endRequest()
		s.serveEventStream(open.protocol, w, r)
		return
	}

	if c != nil {
		defer c.endRequest()
		r.Body = &trackedBody{r.Body, c}
	}

	principal := access.From(r.Context())
	defer principal.Quota.Leave(1) // needed even if Enter fails
	if err := principal.Quota.Enter(1); err != nil {
		writeProblem(w, r, serve.StatusOf(err))
		return
	}

	reservation := s.budget.NewReservation(access.AccountOf(r.Context()))
	defer reservation.Release()
	w, r, detach := reservation.Attach(w, r)
	defer detach()

	open.protocol.ServeHTTP(w, r)
}

// serveEventStream runs the handler of a long-lived event stream, charged to the budget like a gRPC stream.
func (s *Server) serveEventStream(handler http.Handler, w http.ResponseWriter, r *http.Request) {
	reservation := s.budget.NewReservation(access.AccountOf(r.Context()))
	defer reservation.Release()
	if err := reservation.TryReserveLongLived(streamMemory + headerMemory(withHeaders(r.Context(), r.Header))); err != nil {
		writeProblem(w, r, serve.StatusOf(err))
		return
	}

	// The stream counts as waiting for its client throughout, so a public client's stream can be evicted at any time.
	w, r, detach := reservation.Attach(w, r)
	defer detach()
	resume := reservation.MarkIdle()
	defer resume()

	// Close the stream when the node shuts down or the credential is no longer valid.
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	stopOnShutdown := context.AfterFunc(s.httpStreams, cancel)
	defer stopOnShutdown()
	ctx, stop := serve.CancelOnRevocation(ctx)
	defer stop()

	handler.ServeHTTP(w, r.WithContext(ctx))
}

// waitOpen waits up to startWait for the node to open, and returns its services. It returns nil on timeout or cancellation.
func (s *Server) waitOpen(ctx context.Context) *services {
	if s.open.Load() == nil {
		select {
		case <-s.opened:
		case <-time.After(startWait):
		case <-ctx.Done():
		}
	}
	return s.open.Load()
}

// allowOrigins implements CORS for the given origins, and rejects all other cross-origin requests.
func allowOrigins(origins []string, next http.HandlerFunc) http.Handler {
	others := strictSameOrigin(next)
	allowAll := slices.Contains(origins, "*")
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		origin := r.Header.Get("Origin")
		isListed := origin != "" && (allowAll || slices.Contains(origins, origin))
		if !isListed {
			others(w, r)
			return
		}

		h := w.Header()
		h.Set("Vary", "Origin")
		h.Set("Access-Control-Allow-Origin", origin)

		if r.Method != http.MethodOptions {
			h.Set("Access-Control-Expose-Headers", "ETag")
			next(w, r)
			return
		}

		h.Set("Access-Control-Allow-Methods", "GET, POST")
		h.Set("Access-Control-Allow-Headers", r.Header.Get("Access-Control-Request-Headers"))
		h.Set("Access-Control-Max-Age", "7200")
		w.WriteHeader(http.StatusNoContent)
	})
}
