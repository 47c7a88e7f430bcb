package rpc

import (
	"context"
	"fmt"
	"net/http"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// openConsole creates the web console, if one is configured. It must be called after all other routes are registered, so
// that it can detect a conflicting path.
func (s *Server) openConsole(env serve.Env, open *services) (err error) {
	path := s.options.ConsolePath
	if path == "" {
		return nil
	}
	if s.segments[firstSegment(path)] {
		return fmt.Errorf("cannot serve the console at %s: the API uses /%s; choose another --console-path", path, firstSegment(path))
	}

	s.segments.add(path)
	env.Table = open.table
	env.API = serve.API(open.table)
	open.console, err = s.options.Console(serve.ConsoleEnv{
		Env: env, IdentifyRequest: s.identifyViewer, Trust: s.trustViewer,
	})
	return err
}

// identifyViewer is identifyRequest for the console. It also moves the request's memory reservation to the logged-in user's account, so
// that unauthenticated clients cannot exhaust the memory that the request needs.
func (s *Server) identifyViewer(r *http.Request) (*http.Request, error) {
	r, err := s.identifyRequest(r)
	if err == nil {
		budget.FromContext(r.Context()).MoveTo(access.AccountOf(r.Context()))
	}
	return r, err
}

// trustViewer is like identifyViewer, for a viewer that the console has authenticated by cookie.
func (s *Server) trustViewer(ctx context.Context, p *access.Principal) {
	budget.FromContext(ctx).MoveTo(p.Account())
	_ = s.trust(ctx, p) // fails only for public principals, which cannot log in
}

// withConsole routes requests under the console's path to the console, and all others to next.
func (s *Server) withConsole(next http.Handler) http.Handler {
	if s.options.ConsolePath == "" {
		return next
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasPrefix(r.URL.Path+"/", s.options.ConsolePath) {
			next.ServeHTTP(w, r)
			return
		}

		r = r.WithContext(withPeer(r))
		switch open := s.open.Load(); {
		case open == nil:
			w.Header().Set("Refresh", "2")
			http.Error(w, "The node is starting. This page reloads by itself.", http.StatusServiceUnavailable)
		case open.console.IsStream(r):
			// The connection is not marked busy, because long-lived streams could otherwise lock out all other clients.
			open.console.ServeHTTP(w, r)
		default:
			// A page or an export can make many calls in sequence. With responseCopies set to 0, their responses do not accumulate in the
			// memory reservation.
			busyHTTP(timeoutHTTP(s.budgeted(0, open.console)).ServeHTTP).ServeHTTP(w, r)
		}
	})
}
