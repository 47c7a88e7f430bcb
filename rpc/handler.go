package rpc

import (
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// apiHandler returns the handler for the main HTTP listener, apart from the public routes. Health checks and metrics are
// always available; everything else requires an open node.
func (s *Server) apiHandler() http.Handler {
	mux := http.NewServeMux()
	s.segments.handle(mux, "GET /healthz", func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("ok\n")) })

	s.segments.handle(mux, "GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		if err := s.ready(); err != nil {
			// Only clients that may view the cluster are told why the node is not ready.
			if r, _ := s.identifyRequest(r); !access.From(r.Context()).MayAll(access.Read, access.Cluster, "") {
				err = errStarting
			}
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}

		_, _ = w.Write([]byte("ok\n"))
	})

	s.segments.handle(mux, "GET /metrics", s.requirePrincipal(requireRole(access.Read, s.options.Metrics.Handler())))
	rest := s.requirePrincipal(busyHTTP(func(w http.ResponseWriter, r *http.Request) {
		open := s.open.Load()
		if open == nil {
			writeProblem(w, r, serve.StatusOf(s.notReady()))
			return
		}
		open.rest.ServeHTTP(w, r)
	}))
	mux.Handle("/", rest)

	names := newHosts(s.options.Hosts)
	guarded := names.requireKnownHost(s.withProtocol(sameOrigin(s.withConsole(routeAPI(rest, mux)))))
	return s.withSite(names, s.traced(s.options.Metrics.instrumentHTTP(noStore(s.limitBody(guarded, maxRequest)))))
}

// withValidEscapes escapes the characters in a path that the client should have escaped, such as the "|" in many user IDs. Package net/url
// would otherwise discard the path as it was sent, and an escaped slash in it would separate segments.
func withValidEscapes(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sent := r.URL.RawPath
		if sent == "" || sent == r.URL.EscapedPath() {
			next.ServeHTTP(w, r)
			return
		}

		var escaped strings.Builder
		for i := range len(sent) {
			if c := sent[i : i+1]; c == "%" || c == "/" {
				escaped.WriteString(c)
			} else {
				escaped.WriteString(url.PathEscape(c))
			}
		}

		r = r.Clone(r.Context())
		r.URL.RawPath = escaped.String()
		next.ServeHTTP(w, r)
	})
}

// noStore forbids caching of responses. Some responses contain tokens. Also, without this header a cache may store a 404 or 410 response,
// and keep serving it after the resource has been created.
func noStore(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		next.ServeHTTP(w, r)
	})
}

// routeAPI passes requests for paths below /api/ to api, and all others to other.
//
// It rejects API paths that http.ServeMux would redirect to their cleaned form. Clients follow such a redirect with the same method and
// body, and would modify a different resource from the one they named.
func routeAPI(api, other http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch sent := r.URL.EscapedPath(); {
		case !strings.HasPrefix(sent, "/api/"):
			other.ServeHTTP(w, r)
		case path.Clean(sent) == strings.TrimSuffix(sent, "/"):
			api.ServeHTTP(w, r)
		default:
			err := serve.Invalidf(`the path has "//", "/./" or "/../": escape the whole name, also its slashes`)
			writeProblem(w, r, serve.StatusOf(err))
		}
	})
}

// withRetryableStatus turns status 429 into 503 for the ingestion endpoints in serve.Type.IngestEndpoints. Their clients drop the
// data after a 429, but retry after a 503.
func withRetryableStatus(types []serve.Type, next http.Handler) http.Handler {
	var patterns []string
	for i := range types {
		patterns = append(patterns, types[i].IngestEndpoints...)
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && slices.Contains(patterns, "POST "+r.URL.Path) {
			w = retryableStatusWriter{w}
		}
		next.ServeHTTP(w, r)
	})
}

// retryableStatusWriter rewrites status 429 to 503, and makes sure that a 503 has a Retry-After header.
type retryableStatusWriter struct{ http.ResponseWriter }

// WriteHeader implements http.ResponseWriter.
func (w retryableStatusWriter) WriteHeader(status int) {
	if status == http.StatusTooManyRequests {
		status = http.StatusServiceUnavailable
	}
	if status == http.StatusServiceUnavailable && w.Header().Get("Retry-After") == "" {
		w.Header().Set("Retry-After", "1")
	}

	w.ResponseWriter.WriteHeader(status)
}

// Unwrap is for http.ResponseController.
func (w retryableStatusWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
