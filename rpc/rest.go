package rpc

import (
	"bytes"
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
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/openapi"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/limitheader"
	"github.com/holdfastdb/holdfast/rpc/operations/cluster"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// newREST returns the HTTP handler of an open node. It serves the REST API, which is generated from the protobuf
// services, and its OpenAPI description. clock is nil unless a test skips time.
func (s *Server) newREST(table *serve.Table, clock *timeskip.Clock) (http.Handler, error) {
	known := routes(s.serviceNames())
	for pattern := range known {
		s.segments.add(pattern)
	}

	standardJSON := &runtime.JSONPb{MarshalOptions: protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}}
	marshaler := warningsMarshaler{fileMarshaler{jsonBody{standardJSON, s.options.Types, newPacer()}}}
	options := []runtime.ServeMuxOption{
		runtime.WithUnescapingMode(runtime.UnescapingModeAllCharacters),
		runtime.WithMarshalerOption(runtime.MIMEWildcard, marshaler),
		runtime.WithForwardResponseRewriter(addWarnings),
		runtime.WithErrorHandler(writeProblem),
		runtime.WithRoutingErrorHandler(known.notFound),
		runtime.WithMiddlewares(known.admit(table)),
		runtime.WithDisablePathLengthFallback(), // otherwise, a POST of a form would be treated as a GET
		runtime.WithIncomingHeaderMatcher(metadataKeyOf),
	}

	for _, t := range s.options.Types {
		if t.ModifyResponse != nil {
			options = append(options, runtime.WithForwardResponseOption(func(ctx context.Context, w http.ResponseWriter, m proto.Message) error {
				return t.ModifyResponse(timeskip.NewContext(ctx, clock), w, m)
			}))
		}
	}

	gateway, err := s.newGateway(table, options)
	if err != nil {
		return nil, fmt.Errorf("build the REST interface: %w", err)
	}

	generated := timeoutHTTP(s.budgeted(jsonCopies, forGateway(gateway)))
	mux := http.NewServeMux()
	mux.Handle("/", generated)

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
		if name := collectionOf(r.URL.Path); name != "" && !handWritten[name] { // saves a search of the mux
			generated.ServeHTTP(w, r)
			return
		}
		mux.ServeHTTP(w, r)
	}), nil
}

// metadataKeyOf returns the gRPC metadata key under which operations see a request header, and false if they do not need the header. name
// is in canonical form.
func metadataKeyOf(name string) (key string, ok bool) {
	switch name {
	case "Idempotency-Key":
		return options.HeaderKey, true
	case "Idempotency-Ttl":
		return options.HeaderTTL, true
	case "Holdfast-Actor":
		return "holdfast-actor", true
	case "X-Forwarded-Proto":
		return "x-forwarded-proto", true
	case "X-Scope-Orgid":
		return headerScope, true
	}
	return strings.CutPrefix(name, runtime.MetadataHeaderPrefix)
}

// newGateway returns the handler for the generated routes. A runtime.ServeMux tries all its routes in turn, so each collection gets a
// mux of its own, with only the data types that have routes in it.
func (s *Server) newGateway(table *serve.Table, options []runtime.ServeMuxOption) (http.Handler, error) {
	ctx := context.Background() // the generated functions do not retain it
	conn := measuredConn{serve.Local{Table: table}, s.options.Metrics.requests}
	clusterType := serve.Type{Services: cluster.Services, REST: []serve.Gateway{serve.REST(pb.RegisterClusterHandlerClient, pb.NewClusterClient)}}

	muxes := make(map[string]*runtime.ServeMux)
	for _, t := range slices.Concat([]serve.Type{clusterType}, s.options.Types) {
		used := make(collections)
		for pattern := range routes(t.Services) {
			used.add(pattern)
		}

		for name := range used {
			if muxes[name] == nil {
				muxes[name] = runtime.NewServeMux(options...)
			}
			for _, mount := range t.REST {
				if err := mount(ctx, muxes[name], conn); err != nil {
					return nil, err
				}
			}
		}
	}

	notFound := runtime.NewServeMux(options...)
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

// fileResponse is a response that REST sends as raw bytes instead of JSON.
type fileResponse interface {
	GetContentType() string
	GetData() []byte
}

// fileMarshaler extends a marshaler with support for fileResponse.
type fileMarshaler struct{ runtime.Marshaler }

func (m fileMarshaler) ContentType(v any) string {
	if f, ok := v.(fileResponse); ok {
		return f.GetContentType()
	}
	return m.Marshaler.ContentType(v)
}

func (m fileMarshaler) Marshal(v any) ([]byte, error) {
	if f, ok := v.(fileResponse); ok {
		return f.GetData(), nil
	}
	return m.Marshaler.Marshal(v)
}

// responseWithWarnings carries a response and its warnings from addWarnings to the warningsMarshaler marshaler.
type responseWithWarnings struct {
	response proto.Message
	warnings []string
}

// addWarnings is a gateway response rewriter that attaches the request's warnings, if it has any.
func addWarnings(ctx context.Context, response proto.Message) (any, error) {
	if warnings := serve.Warnings(ctx); len(warnings) > 0 {
		return responseWithWarnings{response, warnings}, nil
	}
	return response, nil
}

// warningsMarshaler extends a marshaler to add a "warnings" member to the JSON of a response that has warnings.
type warningsMarshaler struct{ runtime.Marshaler }

func (m warningsMarshaler) Marshal(v any) ([]byte, error) {
	w, ok := v.(responseWithWarnings)
	if !ok {
		return m.Marshaler.Marshal(v)
	}

	object, err := m.Marshaler.Marshal(w.response)
	if err != nil {
		return nil, err
	}

	// Splice the warnings in as the object's first member.
	list, err := json.Marshal(w.warnings)
	members := bytes.TrimSpace(bytes.TrimPrefix(object, []byte("{")))
	if members[0] != '}' {
		list = append(list, ',')
	}
	return slices.Concat([]byte(`{"warnings":`), list, members), err
}

// withProblemErrors adapts a handler that returns an error. The error is sent as a problem document.
func withProblemErrors(handle func(http.ResponseWriter, *http.Request) error) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handle(w, r); err != nil {
			if !errors.As(err, new(*runtime.HTTPStatusError)) {
				err = serve.StatusOf(err)
			}
			writeProblem(r.Context(), nil, nil, w, r, err)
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
// port's error format instead. Its parameters are those of runtime.ErrorHandlerFunc; callers other than the gateway pass nil for the mux
// and the marshaler.
func writeProblem(_ context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter, r *http.Request, err error) {
	// The gateway keeps only the text of a read error, so recover the original.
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
