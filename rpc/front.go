package rpc

import (
	"net/http"
	"path"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// front returns the handler for all HTTP requests. Health checks and metrics always work, and the rest once the node is
// open.
func (s *Server) front() http.Handler {
	mux := http.NewServeMux()
	s.segments.handle(mux, "GET /healthz", func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("ok\n")) })

	s.segments.handle(mux, "GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		if err := s.ready(); err != nil {
			if r, _ := s.identifyRequest(r); !access.From(r.Context()).MayAll(access.Read, access.Cluster, "") {
				err = errStarting
			}
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}

		_, _ = w.Write([]byte("ok\n"))
	})

	s.segments.handle(mux, "GET /metrics", s.identified(needs(access.Read, s.options.Metrics.Handler())))
	mux.Handle("/", s.identified(busyHTTP(func(w http.ResponseWriter, r *http.Request) {
		open := s.open.Load()
		if open == nil {
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(s.notReady()))
			return
		}
		open.rest.ServeHTTP(w, r)
	})))

	names := newHosts(s.options.Hosts)
	guarded := names.only(s.withProtocol(sameOrigin(s.withConsole(exactPaths(mux)))))
	return s.withSite(names, s.traced(s.options.Metrics.counted(notStored(s.limitBody(guarded, maxRequest)))))
}

// notStored keeps answers out of caches. Some have tokens, and without a header a cache may keep even a 404 or 410, which the next change
// can make wrong.
func notStored(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		next.ServeHTTP(w, r)
	})
}

// exactPaths refuses paths of the API that http.ServeMux would redirect to a shorter one. Clients follow such a redirect
// with their method and body, and would change something other than what they named.
func exactPaths(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sent := r.URL.EscapedPath()
		if strings.HasPrefix(sent, "/api/") && path.Clean(sent) != strings.TrimSuffix(sent, "/") {
			err := serve.Invalidf(`the path has "//", "/./" or "/../": escape the whole name, also its slashes`)
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
			return
		}

		next.ServeHTTP(w, r)
	})
}
