package rpc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/api/openapi"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/limitheader"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// newREST returns the HTTP handler of an open node. It serves the REST API, which is derived from the protobuf
// services, and its OpenAPI description. clock is nil unless a test skips time.
func (s *Server) newREST(table *serve.Table, clock *timeskip.Clock) (http.Handler, error) {
	known := routes(s.serviceNames())
	for pattern := range known {
		s.segments.add(pattern)
	}

	t := &transcoder{table: table, json: jsonBody{s.options.Types, newPacer()}, metrics: s.options.Metrics.requests, clock: clock}
	gateway, err := newGateway(known, t)
	if err != nil {
		return nil, fmt.Errorf("build the REST interface: %w", err)
	}

	transcoded := timeoutHTTP(s.budgeted(jsonCopies, forGateway(gateway)))
	mux := http.NewServeMux()
	mux.Handle("/", transcoded)

	// Some operations have hand-written HTTP handlers, which bypass the gateway.
	handWritten := make(collections)
	for pattern, handle := range table.Handlers() {
		handWritten.add(pattern)
		h := timeoutHTTP(s.budgeted(jsonCopies, withProblemErrors(handle)))
		if slices.ContainsFunc(s.options.Types, func(t serve.Type) bool { return slices.Contains(t.Transfers, pattern) }) {
			h = s.transfer(withProblemErrors(handle))
		}
		s.segments.handle(mux, pattern, h.ServeHTTP)
	}

	s.segments.handle(mux, "GET /openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, openapi.Description)
	})

	profiles := func(w http.ResponseWriter, r *http.Request) { s.options.Profiles.ServeHTTP(w, r) }
	for pattern, handle := range map[string]http.HandlerFunc{
		"GET /debug/pprof/":        profiles,
		"GET /debug/pprof/profile": withoutReadDeadline(profiles),
		"GET /debug/pprof/trace":   withoutReadDeadline(profiles),
	} {
		s.segments.add(pattern) // other nodes may serve profiles even if this one does not
		if s.options.Profiles != nil {
			mux.Handle(pattern, requireRole(access.Admin, strictSameOrigin(handle)))
		}
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := checkUnconditional(r); err != nil {
			writeProblem(w, r, serve.StatusOf(err))
			return
		}

		if name := collectionOf(r.URL.Path); name != "" && !handWritten[name] { // saves a search of the mux
			transcoded.ServeHTTP(w, r)
			return
		}
		mux.ServeHTTP(w, r)
	}), nil
}

// checkUnconditional rejects a write with a conditional header (RFC 9110, section 13). No write evaluates these headers, so it would be
// executed although its condition does not hold.
func checkUnconditional(r *http.Request) error {
	if r.Method == http.MethodGet || r.Method == http.MethodHead || r.Method == http.MethodOptions {
		return nil
	}

	for _, name := range []string{"If-Match", "If-None-Match", "If-Unmodified-Since"} {
		if _, isSet := r.Header[name]; isSet {
			return serve.Invalidf("the header %s is not supported in a %s: put the condition into a field of the request, "+
				"such as if_absent or revision", name, r.Method)
		}
	}
	return nil
}

// newGateway returns the handler for the routes of gRPC methods. A runtime.ServeMux tries all its routes in turn, so each collection gets
// a mux of its own.
func newGateway(known routeTable, t *transcoder) (http.Handler, error) {
	newMux := func() *runtime.ServeMux {
		return runtime.NewServeMux(
			runtime.WithUnescapingMode(runtime.UnescapingModeAllCharacters),
			runtime.WithErrorHandler(func(_ context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter, r *http.Request, err error) {
				writeProblem(w, r, err)
			}),
			runtime.WithRoutingErrorHandler(known.notFound),
			runtime.WithDisablePathLengthFallback(), // otherwise, a POST of a form would be treated as a GET
		)
	}

	muxes := make(map[string]*runtime.ServeMux)
	for _, name := range known.inOrder() {
		method, pattern, _ := strings.Cut(name, " ")
		matched := known[name]
		if method == http.MethodPut {
			matched.resource = known.resource(pattern)
		}

		collection := collectionOf(pattern)
		if muxes[collection] == nil {
			muxes[collection] = newMux()
		}
		if err := muxes[collection].HandlePath(method, pattern, t.handler(matched)); err != nil {
			return nil, fmt.Errorf("route %s: %w", name, err)
		}
	}

	notFound := newMux()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		cmp.Or(muxes[collectionOf(r.URL.Path)], notFound).ServeHTTP(w, r)
	}), nil
}

// collectionOf returns the first path segment after the API's prefix, such as "counters", or "" for a path without that prefix.
func collectionOf(path string) string {
	rest, isAPI := strings.CutPrefix(path, "/api/v1/")
	if !isAPI {
		return ""
	}
	if end := strings.IndexAny(rest, "/:"); end >= 0 {
		return rest[:end]
	}
	return rest
}

// collections is a set of results of collectionOf. It tells cheaply that a request cannot match any route of a group.
type collections map[string]bool

// add records the collection of a route with a pattern such as "GET /api/v1/counters/{key}".
func (c collections) add(pattern string) {
	name := collectionOf(pattern[strings.Index(pattern, "/"):])
	if strings.Contains(name, "{") {
		panic(fmt.Sprintf("the route %q has a wildcard in place of its collection", pattern)) // a mistake in the list of types
	}
	c[name] = true
}

// mayMatch reports whether the request's path is in one of the collections. Paths of short links never are.
func (c collections) mayMatch(r *http.Request) bool {
	isRoute := strings.HasPrefix(r.URL.Path, "/api/") || strings.HasPrefix(r.URL.Path, "/v1/")
	return isRoute && c[collectionOf(r.URL.Path)]
}

// withProblemErrors adapts a handler that returns an error. The error is sent as a problem document.
func withProblemErrors(handle func(http.ResponseWriter, *http.Request) error) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handle(w, r); err != nil {
			if !errors.As(err, new(*runtime.HTTPStatusError)) {
				err = serve.StatusOf(err)
			}
			writeProblem(w, r, err)
		}
	})
}

// problem is an RFC 9457 problem document.
type problem struct {
	Type      string `json:"type"`
	Title     string `json:"title"`
	Status    int    `json:"status"`
	Detail    string `json:"detail"`
	Retryable bool   `json:"retryable"`
	Reason    string `json:"reason"`
	TaskID    string `json:"task_id,omitempty"`
}

// writeProblem sends err, a gRPC status or a runtime.HTTPStatusError, as a problem document. On a signed port, it uses that
// port's error format instead.
func writeProblem(w http.ResponseWriter, r *http.Request, err error) {
	// Decoders keep only the text of a read error, so recover the original.
	if b, ok := r.Body.(*body); ok && b.rejection != nil {
		err = serve.StatusOf(b.rejection)
	}

	httpErr, hasHTTPStatus := err.(*runtime.HTTPStatusError) //nolint:errorlint // the library passes it unwrapped
	if hasHTTPStatus {
		err = httpErr.Err
	}

	if port, signed := r.Context().Value(signedPortKey{}).(*serve.SignedPort); signed {
		port.Reject(w, err)
		return
	}

	s := status.Convert(err)
	k := serve.KindOfStatus(s.Code())

	p := problem{Status: runtime.HTTPStatusFromCode(s.Code()), Detail: s.Message(), Reason: k.Reason, Retryable: k.Retryable}
	for _, d := range s.Details() {
		switch d := d.(type) {
		case *errdetails.ErrorInfo:
			p.Reason = d.Reason
			p.Retryable = d.Metadata["retryable"] == "true"
			p.TaskID = d.Metadata["holder"]
		case *errdetails.RetryInfo:
			w.Header().Set("Retry-After", limitheader.RetryAfter(d.RetryDelay.AsDuration()))
		}
	}

	// Some HTTP statuses have no gRPC code of their own.
	if hasHTTPStatus {
		p.Status = httpErr.HTTPStatus
	} else if strings.Contains(s.Message(), "request body too large") {
		p.Status = http.StatusRequestEntityTooLarge
	}

	if p.Reason == serve.Gone.Reason {
		p.Status = http.StatusGone
	}
	if s.Code() == codes.Unimplemented { // the path exists, but not with this method
		p.Status = http.StatusMethodNotAllowed
	}

	// Close a connection that exceeds the connection limit for public clients, or it would still count against that limit.
	if strings.Contains(s.Message(), errPublicConnections.Error()) {
		w.Header().Set("Connection", "close")
	}

	// Do not wait for the body of a request with a bad credential. That includes an invalid signature in the URL, which gets status 403.
	if p.Reason == serve.Unauthenticated.Reason {
		challenge(w, r)
	}
	if p.Status == http.StatusForbidden && unauthenticatedConnOf(r.Context()) != nil {
		closeIfBodyPending(w, r)
	}

	p.Type = "urn:holdfast:error:" + strings.ToLower(strings.ReplaceAll(p.Reason, "_", "-"))
	p.Title = http.StatusText(p.Status)
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(p.Status)
	_ = json.NewEncoder(w).Encode(p)
}
