package rpc

import (
	"net/http"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// futureSegments are first path segments that are reserved for routes in later versions.
var futureSegments = []string{"console", "ofrep"}

// segments is the set of first path segments that the node's own routes use. All other paths belong to the serve.Site. The
// set does not change once the node is open.
type segments map[string]bool

// add records a route with a pattern such as "GET /a/b".
func (s segments) add(pattern string) {
	_, path, _ := strings.Cut(pattern, "/")
	s[firstSegment(path)] = true
}

// handle adds a route to mux and records it.
func (s segments) handle(mux *http.ServeMux, pattern string, h http.HandlerFunc) {
	s.add(pattern)
	mux.Handle(pattern, h)
}

// reserved reports whether a first path segment is unavailable to the site.
func (s segments) reserved(segment string) bool {
	return s[segment] || slices.Contains(futureSegments, segment)
}

func firstSegment(path string) string {
	first, _, _ := strings.Cut(strings.TrimLeft(path, "/"), "/")
	return first
}

// site returns the handler for web visitors, or nil if the node is not open or has no such handler.
func (s *Server) site() serve.Site {
	if open := s.open.Load(); open != nil {
		return open.site
	}
	return nil
}

// withSite sends requests whose path is not one of the node's own to the site, and all others to api.
func (s *Server) withSite(names hosts, api http.Handler) http.Handler {
	siteHandler := s.siteHandler(false)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The nil check must come first: Open may still be adding to s.segments until the site is published.
		site := s.site()
		isSitePath := site != nil && !s.segments[firstSegment(r.URL.Path)]
		if isSitePath && (site.HasHost(r.Host) || names.allows(r.Host)) {
			siteHandler.ServeHTTP(w, r)
			return
		}

		api.ServeHTTP(w, r)
	})
}

// siteHandler returns a handler that serves only the site.
func (s *Server) siteHandler(public bool) http.Handler {
	return busyHTTP(func(w http.ResponseWriter, r *http.Request) {
		if site := s.site(); site != nil {
			site.Serve(w, r, public)
			return
		}
		w.Header().Set("Retry-After", "1")
		http.Error(w, "The service is starting. Try again in a moment.", http.StatusServiceUnavailable)
	})
}
