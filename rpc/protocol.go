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

// startWait is how long a request of the serve.Protocol waits for the node to open.
const startWait = 5 * time.Second

// withProtocol serves the requests of the serve.Protocol, and sends all others to next.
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
			open.table.Denied(ctx, &serve.Call{Info: serve.Info{Rule: *rule, Name: p.Name, PlainNames: p.PlainNames}, Names: names}, err)
		}
	}

	protocol := allowOrigins(s.options.Origins, func(w http.ResponseWriter, r *http.Request) {
		switch r, err := s.admitProtocol(rule, r); {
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
				defer s.options.Metrics.requests.called(ctx, rule.Area, p.Name, r, time.Now())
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

// admitProtocol adds the principal and the rule to a request.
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

// serveProtocol answers even if the maximum number of connections is busy. The connection then counts as idle, so a new
// one can replace it. Connections of event streams always count as idle: they would otherwise lock out all other clients.
func (s *Server) serveProtocol(p *serve.Protocol, w http.ResponseWriter, r *http.Request) {
	open := s.waitOpen(r.Context())
	if open == nil {
		p.NotReady(w, r, s.notReady())
		return
	}
	addr, _ := r.Context().Value(remoteKey{}).(net.Addr)
	c, _ := begin(addr)
	if r.Method == http.MethodGet {
		c.end()
		claim := s.budget.Begin(access.AccountOf(r.Context()))
		defer claim.End()
		if err := claim.TryLasting(streamMemory + headerMemory(withHeaders(r.Context(), r.Header))); err != nil {
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
			return
		}
		w, r, detach := claim.Attach(w, r)
		defer detach()
		defer claim.Idle()()

		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(s.httpStreams, cancel)()
		ctx, stop := serve.WhileValid(ctx)
		defer stop()
		open.protocol.ServeHTTP(w, r.WithContext(ctx))
		return
	}
	if c != nil {
		defer c.end()
		r.Body = &trackedBody{r.Body, c}
	}
	caller := access.From(r.Context())
	defer caller.Quota.Leave(1)
	if err := caller.Quota.Enter(1); err != nil {
		writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
		return
	}

	claim := s.budget.Begin(access.AccountOf(r.Context()))
	defer claim.End()
	w, r, detach := claim.Attach(w, r)
	defer detach()
	open.protocol.ServeHTTP(w, r)
}

// waitOpen returns nil if the node does not open in time.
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

// allowOrigins implements CORS for web pages of the given origins, and refuses pages of other foreign origins.
func allowOrigins(origins []string, next http.HandlerFunc) http.Handler {
	others := ownPagesOnly(next)
	all := slices.Contains(origins, "*")
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		origin := r.Header.Get("Origin")
		if origin == "" || (!all && !slices.Contains(origins, origin)) {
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
