package rpc

import (
	"cmp"
	"net/http"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxPublicRequest is the maximum size of a request for a serve.Route, in bytes.
const maxPublicRequest = 64 << 10

// publicRoute is a serve.Route with the area of its type.
type publicRoute struct {
	serve.Route
	area access.Area
}

// publicRoutes finds the serve.Route of a request.
type publicRoutes struct {
	mux       *http.ServeMux
	byPattern map[string]publicRoute
}

func newPublicRoutes(types []serve.Type) publicRoutes {
	all := publicRoutes{http.NewServeMux(), make(map[string]publicRoute)}
	for i := range types {
		for _, route := range types[i].Routes {
			all.mux.Handle(route.Pattern, http.NotFoundHandler())
			all.byPattern[route.Pattern] = publicRoute{route, types[i].Area}
		}
	}
	return all
}

// find returns the route of a request, also for a CORS preflight that announces it.
func (all publicRoutes) find(r *http.Request) (publicRoute, bool) {
	if !mayBeRoute(r) {
		return publicRoute{}, false
	}

	meant := *r
	if isPreflight(r) {
		meant.Method = r.Header.Get("Access-Control-Request-Method")
	}

	_, pattern := all.mux.Handler(&meant)
	route, ok := all.byPattern[pattern]
	return route, ok && (route.allowsOrigins() || !isPreflight(r))
}

// mayBeRoute spares the redirects of short links the search for a route.
func mayBeRoute(r *http.Request) bool {
	return strings.HasPrefix(r.URL.Path, "/api/") || strings.HasPrefix(r.URL.Path, "/v1/")
}

func (route publicRoute) allowsOrigins() bool { return route.Ticket || route.AnyOrigin }

func (route publicRoute) setCORSHeaders(w http.ResponseWriter) {
	if route.allowsOrigins() {
		w.Header().Set("Access-Control-Allow-Origin", "*")
		w.Header().Set("Access-Control-Expose-Headers", "*")
	}
}

func isPreflight(r *http.Request) bool {
	return r.Method == http.MethodOptions && r.Header.Get("Access-Control-Request-Method") != ""
}

// ticketOf returns the ticket in the query or in the header Authorization, or "".
func ticketOf(r *http.Request) string {
	token, _ := tokenOf(r.Header["Authorization"], nil)
	if !strings.HasPrefix(token, ticket.Prefix) {
		token = ""
	}
	return cmp.Or(r.URL.Query().Get("ticket"), token)
}

// isAnonymousPage reports whether a page of another origin asks for what anyone may get.
func isAnonymousPage(route publicRoute, r *http.Request) bool {
	return route.Optional && r.Header.Get("Origin") != "" && r.Header.Get("Authorization")+r.Header.Get("X-Api-Key") == ""
}

// withRoutes serves the public routes, and sends other requests to next. If isAPI is true, next also gets those that need a
// ticket and have none. Routes never act with the rights of a connection or a cookie, so any Host and Origin may use them.
func (s *Server) withRoutes(isAPI bool, next http.Handler) http.Handler {
	served := s.traced(s.options.Metrics.counted(notStored(s.limitBody(exactPaths(busyHTTP(func(w http.ResponseWriter, r *http.Request) {
		route, _ := s.routes.find(r)
		r = r.WithContext(withPeer(r))
		if isAPI && !route.Ticket {
			r = s.chargeToKey(r)
		}

		if err := s.serveRoute(route, w, r); err != nil {
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
		}
	})), maxPublicRequest))))

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		route, found := s.routes.find(r)
		usesKey := found && isAPI && route.Ticket && !isPreflight(r) && ticketOf(r) == "" && !isAnonymousPage(route, r)
		if !found || usesKey {
			next.ServeHTTP(w, r)
			return
		}

		served.ServeHTTP(w, r)
	})
}

// chargeToKey charges a request to the account of its API key, JWT or certificate, if it has a valid one although its route needs
// none. Otherwise the uploads of SDKs, which go to secret URLs, would compete with public clients.
func (s *Server) chargeToKey(r *http.Request) *http.Request {
	token, _ := tokenOf(r.Header["Authorization"], r.Header["X-Api-Key"])
	credential := credentialOf(token, r.TLS, clientOf(r))
	if strings.HasPrefix(token, ticket.Prefix) || (token == "" && credential.Certificate == nil) {
		return r
	}

	p, err := s.Identify(r.Context(), credential, true)
	if err != nil || len(p.Grants) == 0 || s.trust(r.Context(), p) != nil {
		return r
	}
	return r.WithContext(access.WithAccount(r.Context(), p.Account()))
}

func (s *Server) serveRoute(route publicRoute, w http.ResponseWriter, r *http.Request) error {
	route.setCORSHeaders(w)
	if isPreflight(r) {
		w.Header().Set("Access-Control-Allow-Methods", "GET, HEAD, POST, PATCH, DELETE")
		w.Header().Set("Access-Control-Allow-Headers", "Authorization, *") // the wildcard does not include that one
		w.Header().Set("Access-Control-Max-Age", "7200")
		w.WriteHeader(http.StatusNoContent)
		return nil
	}

	open := s.open.Load()
	if open == nil {
		return errStarting
	}

	if route.Ticket && (!route.Optional || ticketOf(r) != "") {
		p, err := open.table.Redeem(r.Context(), route.area, ticketOf(r))
		if err != nil {
			return err
		}

		if err := s.trust(r.Context(), p); err != nil {
			return err
		}

		r = r.Clone(access.With(r.Context(), p))
		query := r.URL.Query()
		query.Del("ticket")
		r.URL.RawQuery = query.Encode()

		if !s.isTransfer(r) {
			kept := []string{"Accept", "Content-Type", "Last-Event-Id"}
			if route.OwnIdempotency { // otherwise it would be stored for a day
				kept = append(kept, "Idempotency-Key")
			}
			r.Header = onlyHeaders(r.Header, kept...)
		}
	}

	open.rest.ServeHTTP(w, r)
	return nil
}

// onlyHeaders returns a copy with some headers, whose names are in canonical form.
func onlyHeaders(all http.Header, names ...string) http.Header {
	kept := make(http.Header)
	for _, name := range names {
		if values, has := all[name]; has {
			kept[name] = values
		}
	}
	return kept
}

// noRoute answers the requests of the listener --public that are not for a route.
func noRoute(w http.ResponseWriter, r *http.Request) {
	writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(serve.Errorf(serve.NotFound, "this port serves only public routes: send other requests to the port of --http")))
}
