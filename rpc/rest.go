package rpc

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/pprof"
	"slices"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/openapi"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/limitheader"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// newREST returns the HTTP handler of an open node. It serves the REST API, which is generated from the protobuf
// services, and its OpenAPI description.
func (s *Server) newREST(table *serve.Table) (http.Handler, error) {
	known := routes(s.serviceNames())
	for pattern := range known {
		s.segments.add(pattern)
	}

	options := []runtime.ServeMuxOption{
		runtime.WithUnescapingMode(runtime.UnescapingModeAllCharacters),
		runtime.WithMarshalerOption(runtime.MIMEWildcard, withWarnings{withFiles{withForms{s.options.Types, jsonBody{&runtime.JSONPb{
			MarshalOptions: protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true},
		}}, newTurnstile()}}}),
		runtime.WithForwardResponseRewriter(addWarnings),
		runtime.WithErrorHandler(writeProblem),
		runtime.WithRoutingErrorHandler(known.notFound),
		runtime.WithMiddlewares(known.admit(table), known.exact),
		runtime.WithDisablePathLengthFallback(), // otherwise, a POST of a form would be treated as a GET
		runtime.WithMetadata(func(_ context.Context, r *http.Request) metadata.MD {
			if r.TLS == nil {
				return nil
			}
			return metadata.Pairs("x-forwarded-proto", "https")
		}),
		runtime.WithIncomingHeaderMatcher(func(name string) (string, bool) {
			switch lower := strings.ToLower(name); lower {
			case serve.HeaderIdempotency, "holdfast-actor", "x-forwarded-proto", headerScope:
				return lower, true
			}
			return runtime.DefaultHeaderMatcher(name)
		}),
	}

	gateways := []serve.Gateway{serve.REST(pb.RegisterClusterHandlerClient, pb.NewClusterClient)}
	for _, t := range s.options.Types {
		gateways = append(gateways, t.REST...)
		if t.Respond != nil {
			options = append(options, runtime.WithForwardResponseOption(t.Respond))
		}
	}

	gateway := runtime.NewServeMux(options...)
	ctx := context.Background() // the generated functions do not use it later
	for _, mount := range gateways {
		if err := mount(ctx, gateway, measuredConn{serve.Local{Table: table}, s.options.Metrics.requests}); err != nil {
			return nil, fmt.Errorf("build the REST interface: %w", err)
		}
	}

	mux := http.NewServeMux()
	mux.Handle("/", boundedHTTP(s.budgeted(jsonCopies, forGateway(gateway))))

	for pattern, handle := range table.Handlers() {
		h := boundedHTTP(s.budgeted(jsonCopies, problems(handle)))
		if slices.ContainsFunc(s.options.Types, func(t serve.Type) bool { return slices.Contains(t.Transfers, pattern) }) {
			h = s.transfer(problems(handle))
		}
		s.segments.handle(mux, pattern, h.ServeHTTP)
	}

	s.segments.handle(mux, "GET /openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, openapi.Description)
	})

	for pattern, handle := range map[string]http.HandlerFunc{
		"GET /debug/pprof/":        pprof.Index,
		"GET /debug/pprof/profile": withoutReadDeadline(pprof.Profile),
		"GET /debug/pprof/trace":   withoutReadDeadline(pprof.Trace),
	} {
		s.segments.add(pattern) // other nodes may serve profiles even if this one does not
		if s.options.Profiles {
			mux.Handle(pattern, needs(access.Admin, ownPagesOnly(handle)))
		}
	}

	return mux, nil
}

// file is a response that REST sends as it is instead of as JSON.
type file interface {
	GetContentType() string
	GetData() []byte
}

// withFiles adds files to a marshaler.
type withFiles struct{ runtime.Marshaler }

func (m withFiles) ContentType(v any) string {
	if f, ok := v.(file); ok {
		return f.GetContentType()
	}
	return m.Marshaler.ContentType(v)
}

func (m withFiles) Marshal(v any) ([]byte, error) {
	if f, ok := v.(file); ok {
		return f.GetData(), nil
	}
	return m.Marshaler.Marshal(v)
}

// warned is a response with warnings.
type warned struct {
	response proto.Message
	warnings []string
}

func addWarnings(ctx context.Context, response proto.Message) (any, error) {
	if warnings := serve.Warnings(ctx); len(warnings) > 0 {
		return warned{response, warnings}, nil
	}
	return response, nil
}

// withWarnings adds the member "warnings" to the JSON of responses that have some.
type withWarnings struct{ runtime.Marshaler }

func (m withWarnings) Marshal(v any) ([]byte, error) {
	w, ok := v.(warned)
	if !ok {
		return m.Marshaler.Marshal(v)
	}

	object, err := m.Marshaler.Marshal(w.response)
	if err != nil {
		return nil, err
	}

	list, err := json.Marshal(w.warnings)
	members := bytes.TrimSpace(bytes.TrimPrefix(object, []byte("{")))
	if members[0] != '}' {
		list = append(list, ',')
	}
	return slices.Concat([]byte(`{"warnings":`), list, members), err
}

// problems returns a handler that answers errors of handle with a problem document.
func problems(handle func(http.ResponseWriter, *http.Request) error) http.Handler {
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
	Holder    string `json:"task_id,omitempty"`
}

// writeProblem answers with an error.
func writeProblem(_ context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter, r *http.Request, err error) {
	if b, ok := r.Body.(*body); ok && b.refusal != nil { // the gateway only keeps the text of a read error
		err = serve.StatusOf(b.refusal)
	}

	httpErr, ok := err.(*runtime.HTTPStatusError) //nolint:errorlint // the library passes it unwrapped
	if ok {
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
			p.Holder = d.Metadata["holder"]
		case *errdetails.RetryInfo:
			w.Header().Set("Retry-After", limitheader.RetryAfter(d.RetryDelay.AsDuration()))
		}
	}

	if ok {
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
	if strings.Contains(s.Message(), errPublicConnections.Error()) { // or the rejected connection would keep its place
		w.Header().Set("Connection", "close")
	}
	if p.Reason == serve.Unauthenticated.Reason {
		challenge(w, r)
	}

	if p.Status == http.StatusForbidden && strangerOf(r.Context()) != nil { // a wrong signature in the URL
		answerBeforeBody(w, r)
	}

	p.Type = "urn:holdfast:error:" + strings.ToLower(strings.ReplaceAll(p.Reason, "_", "-"))
	p.Title = http.StatusText(p.Status)
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(p.Status)
	_ = json.NewEncoder(w).Encode(p)
}
