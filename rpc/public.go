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

// publicRoute is a serve.Route together with the access area of its data type.
type publicRoute struct {
	serve.Route
	area access.Area
}

// publicRoutes is the set of routes that clients may use without an API key. It is immutable.
type publicRoutes struct {
	mux         *http.ServeMux
	byPattern   map[string]publicRoute
	collections collections
}

func newPublicRoutes(types []serve.Type) publicRoutes {
	all := publicRoutes{http.NewServeMux(), make(map[string]publicRoute), make(collections)}
	for i := range types {
		for _, route := range types[i].Routes {
			all.mux.Handle(route.Pattern, http.NotFoundHandler())
			all.collections.add(route.Pattern)
			all.byPattern[route.Pattern] = publicRoute{route, types[i].Area}
		}
	}
	return all
}

// find returns the public route of a request. For a CORS preflight, it returns the route of the request that the preflight asks about,
// provided that the route allows cross-origin use.
func (all publicRoutes) find(r *http.Request) (publicRoute, bool) {
	if !all.collections.mayMatch(r) {
		return publicRoute{}, false
	}

	target := *r
	if isPreflight(r) {
		target.Method = r.Header.Get("Access-Control-Request-Method")
	}

	_, pattern := all.mux.Handler(&target)
	route, ok := all.byPattern[pattern]
	return route, ok && (route.allowsOrigins() || !isPreflight(r))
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

// ticketOf returns the ticket from the query or the Authorization header, or "" if there is none.
func ticketOf(r *http.Request) string {
	token, _ := tokenOf(r.Header["Authorization"], nil)
	if !strings.HasPrefix(token, ticket.Prefix) {
		token = ""
	}
	return cmp.Or(r.URL.Query().Get("ticket"), token)
}

// isAnonymousPage reports whether r comes from a web page, has no credential, and is for a route on which a ticket is optional.
func isAnonymousPage(route publicRoute, r *http.Request) bool {
	return route.TicketOptional && r.Header.Get("Origin") != "" && r.Header.Get("Authorization")+r.Header.Get("X-Api-Key") == ""
}

// withRoutes serves the public routes, and passes all other requests to next. isAPI is true on the main HTTP listener.
// On that listener, if a route takes a ticket but the request has none, the request also goes to next, where it can use an API key instead.
//
// Public routes never use ambient authority, such as a cookie or the rights of a connection, so they skip the Host and
// Origin checks.
func (s *Server) withRoutes(isAPI bool, next http.Handler) http.Handler {
	served := busyHTTP(func(w http.ResponseWriter, r *http.Request) {
		route, _ := s.routes.find(r)
		r = r.WithContext(withPeer(r))
		if isAPI && !route.Ticket {
			r = s.chargeToKey(r)
		}

		if err := s.serveRoute(route, w, r); err != nil {
			writeProblem(w, r, serve.StatusOf(err))
		}
	})
	served = s.limitBody(routeAPI(served, served), maxPublicRequest)
	served = s.traced(s.options.Metrics.instrumentHTTP(noStore(served)))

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

// chargeToKey charges a request to the account of its API key, JWT or certificate, if it has a valid one, even though the
// route requires none. Otherwise SDK uploads, which go to secret URLs, would compete with public clients for resources.
func (s *Server) chargeToKey(r *http.Request) *http.Request {
	token, _ := tokenOf(r.Header["Authorization"], r.Header["X-Api-Key"])
	credential := credentialOf(token, r.TLS, clientOf(r))
	if strings.HasPrefix(token, ticket.Prefix) || (token == "" && credential.Certificate == nil) {
		return r
	}

	p, err := s.Authenticate(r.Context(), credential, true)
	if err != nil {
		return r
	}
	if len(p.Grants) == 0 {
		return r
	}

	if err := s.trust(r.Context(), p); err != nil {
		return r
	}
	return r.WithContext(access.WithAccount(r.Context(), p.Account()))
}

// serveRoute responds to a CORS preflight, or redeems the request's ticket and passes the request to the REST handler.
func (s *Server) serveRoute(route publicRoute, w http.ResponseWriter, r *http.Request) error {
	route.setCORSHeaders(w)
	if isPreflight(r) {
		w.Header().Set("Access-Control-Allow-Methods", "GET, HEAD, POST, PUT, PATCH, DELETE")
		w.Header().Set("Access-Control-Allow-Headers", "Authorization, *") // the wildcard does not cover Authorization
		w.Header().Set("Access-Control-Max-Age", "7200")
		w.WriteHeader(http.StatusNoContent)
		return nil
	}

	open := s.open.Load()
	if open == nil {
		return errStarting
	}

	if route.Ticket && (!route.TicketOptional || ticketOf(r) != "") {
		p, err := open.table.Redeem(r.Context(), route.area, ticketOf(r))
		if err != nil {
			return err
		}

		// URLs end up in logs and browser histories, so requests that write must keep their ticket out of them.
		isRead := r.Method == http.MethodGet || r.Method == http.MethodHead || r.Method == http.MethodOptions
		if !isRead && r.URL.Query().Get("ticket") != "" {
			return serve.Errorf(serve.PermissionDenied, `a ticket in the URL can only read: send it as "Authorization: Bearer TICKET"`)
		}

		if err := s.trust(r.Context(), p); err != nil {
			return err
		}

		// The REST handler would reject the ticket as an unknown query parameter.
		r = r.Clone(access.With(r.Context(), p))
		query := r.URL.Query()
		query.Del("ticket")
		r.URL.RawQuery = query.Encode()

		if !s.isTransfer(r) {
			r.Header = onlyHeaders(r.Header, "Accept", "Content-Type", "Last-Event-Id", "Idempotency-Key", "Idempotency-Ttl")
		}
	}

	open.rest.ServeHTTP(w, r)
	return nil
}

// onlyHeaders returns a copy of all that contains only the named headers. The names must be in canonical form.
func onlyHeaders(all http.Header, names ...string) http.Header {
	kept := make(http.Header)
	for _, name := range names {
		if values, has := all[name]; has {
			kept[name] = values
		}
	}
	return kept
}

// noRoute responds to requests on the --public listener that match no public route.
func noRoute(w http.ResponseWriter, r *http.Request) {
	writeProblem(w, r, serve.StatusOf(serve.Errorf(serve.NotFound, "this port serves only public routes: send other requests to the port of --http")))
}
