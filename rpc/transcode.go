package rpc

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/grpc-ecosystem/grpc-gateway/v2/utilities"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// transcoder serves REST requests as calls of the gRPC methods that their routes are bound to. Package runtime of grpc-gateway matches
// the paths and parses the queries. Its generated handlers are not used, because they are made for a remote server: they copy each
// response, and all headers twice.
type transcoder struct {
	table   *serve.Table
	json    jsonBody
	metrics requestMetrics
	clock   *timeskip.Clock // nil unless a test skips time
}

// handler returns the handler of a route.
func (t *transcoder) handler(matched route) runtime.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request, path map[string]string) {
		if err := t.serve(w, r, matched, path); err != nil {
			writeProblem(w, r, serve.StatusOf(err))
		}
	}
}

// serve executes one request and writes its response. If it returns an error, it has written no body.
func (t *transcoder) serve(w http.ResponseWriter, r *http.Request, matched route, path map[string]string) error {
	// A client without the role is rejected before its body is read.
	if err := t.table.Admit(r.Context(), matched.method); err != nil {
		return err
	}

	r, err := matched.validate(r, path)
	if err != nil {
		return err
	}

	req, err := t.decodeRequest(r, matched, path)
	if err != nil {
		return serve.Invalidf("%v", err)
	}

	ctx := metadata.NewIncomingContext(r.Context(), metadataOf(r))
	begin := time.Now()
	resp, err := t.table.Call(ctx, matched.method, req)
	t.metrics.observeCall(ctx, t.table.AreaOf(matched.method), matched.method, req, begin)
	if err != nil {
		return err
	}

	return t.writeResponse(ctx, w, resp)
}

// decodeRequest builds the request message from the body or the query, and from the fields in the path.
func (t *transcoder) decodeRequest(r *http.Request, matched route, path map[string]string) (proto.Message, error) {
	req := matched.request.New()

	if matched.hasBody {
		if err := t.json.decode(r.Body, req.Interface()); err != nil {
			return nil, err
		}
	} else {
		if err := checkNoBody(r); err != nil {
			return nil, err
		}

		// validate has rejected the parameters that name a field in the path, so none need to be filtered out.
		if err := runtime.PopulateQueryParameters(req.Interface(), r.URL.Query(), &utilities.DoubleArray{}); err != nil {
			return nil, err
		}
	}

	for name, value := range path {
		field := req.Descriptor().Fields().ByName(protoreflect.Name(name))
		if field.Kind() == protoreflect.StringKind {
			req.Set(field, protoreflect.ValueOfString(value))
		} else if err := runtime.PopulateFieldFromPath(req.Interface(), name, value); err != nil {
			return nil, err
		}
	}
	return req.Interface(), nil
}

// checkNoBody rejects a write with fields in its body, on a route that has no body. They would be ignored, even if they were meant as a
// condition.
func checkNoBody(r *http.Request) error {
	if r.ContentLength == 0 {
		return nil
	}

	// Read the body of a GET too. Until then, net/http would not notice that the client has gone.
	text, err := io.ReadAll(r.Body)
	if err == nil && r.Method != http.MethodGet && len(bytes.Trim(text, "{} \t\r\n")) > 0 {
		return fmt.Errorf("this %s takes no body: put its parameters into the query", r.Method)
	}
	return err
}

// metadataKeys maps the request headers that operations read to their keys in gRPC metadata.
var metadataKeys = map[string]string{
	"Holdfast-Actor":    "holdfast-actor",
	"Idempotency-Key":   options.HeaderKey,
	"Idempotency-Ttl":   options.HeaderTTL,
	"X-Forwarded-For":   "x-forwarded-for",
	"X-Forwarded-Host":  "x-forwarded-host",
	"X-Forwarded-Proto": "x-forwarded-proto",
	"X-Scope-Orgid":     headerScope,
}

// metadataOf returns the gRPC metadata of a request, as a reverse proxy would send it. It omits empty values, and those that
// metadata cannot hold.
func metadataOf(r *http.Request) metadata.MD {
	md := make(metadata.MD)
	for name, values := range r.Header {
		key, isRead := metadataKeys[name]
		if !isRead {
			continue
		}

		for _, value := range values {
			if value != "" && isPrintableASCII(value) {
				md[key] = append(md[key], value)
			}
		}
	}

	if len(md["x-forwarded-host"]) == 0 && r.Host != "" {
		md["x-forwarded-host"] = []string{r.Host}
	}
	if r.TLS != nil {
		md["x-forwarded-proto"] = []string{"https"}
	}
	if client, _, err := net.SplitHostPort(r.RemoteAddr); err == nil {
		md["x-forwarded-for"] = []string{strings.Join(append(md["x-forwarded-for"], client), ", ")}
	}
	return md
}

func isPrintableASCII(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' })
}

// fileResponse is a response that REST sends as raw bytes instead of JSON.
type fileResponse interface {
	GetContentType() string
	GetData() []byte
}

// writeResponse sends the response of a successful call.
func (t *transcoder) writeResponse(ctx context.Context, w http.ResponseWriter, resp proto.Message) error {
	if file, ok := resp.(fileResponse); ok {
		w.Header().Set("Content-Type", file.GetContentType())
		_, _ = w.Write(file.GetData()) // the client has gone
		return nil
	}

	w.Header().Set("Content-Type", "application/json")
	for i := range t.json.types {
		if modify := t.json.types[i].ModifyResponse; modify != nil {
			if err := modify(timeskip.NewContext(ctx, t.clock), w, resp); err != nil {
				return err
			}
		}
	}

	object, err := t.json.encode(resp)
	if err != nil {
		return err
	}

	_, _ = w.Write(withWarnings(object, serve.Warnings(ctx))) // the client has gone
	return nil
}

// withWarnings returns a JSON object with the warnings, if there are any, as its first member.
func withWarnings(object []byte, warnings []string) []byte {
	if len(warnings) == 0 {
		return object
	}

	list, _ := json.Marshal(warnings) // cannot fail with this type
	members := bytes.TrimSpace(bytes.TrimPrefix(object, []byte("{")))
	if members[0] != '}' {
		list = append(list, ',')
	}
	return slices.Concat([]byte(`{"warnings":`), list, members)
}
