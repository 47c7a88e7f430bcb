package console

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// conn is the in-process gRPC connection through which one HTTP request calls the node's services.
type conn struct {
	serve.Local
	origin  metadata.MD     // see originOf
	audited map[string]bool // see auditedMethods
	// wroteAuditRecord is set if any call was written to the audit log, and denied if any call was denied.
	wroteAuditRecord, denied atomic.Bool
	// idempotencyPrefix is the prefix of the calls' idempotency keys. If it is empty, calls are sent without one.
	idempotencyPrefix string
	mu                sync.Mutex
	calls             map[string]int // number of calls so far, by method; the suffix of each idempotency key
	// warnings collects the warnings of successful calls.
	warnings []string
}

// auditedMethods reports, by gRPC method name, whether calls are written to the audit log.
func auditedMethods(t *serve.Table) map[string]bool {
	audited := make(map[string]bool)
	for _, s := range t.Services() {
		if s.Hook != nil {
			for _, op := range t.Operations() {
				audited[op.Method] = s.Hook.Intercepts(op)
			}
		}
	}
	return audited
}

// originOf returns the host and scheme that the browser used, as gRPC metadata. Services build absolute URLs from them.
func originOf(r *http.Request) metadata.MD {
	scheme := r.Header.Get("X-Forwarded-Proto")
	if r.TLS != nil {
		scheme = "https"
	}
	return metadata.Pairs("x-forwarded-host", cmp.Or(r.Header.Get("X-Forwarded-Host"), r.Host), "x-forwarded-proto", scheme)
}

// newRequest returns the page.Request for a view or an action, and the connection through which it calls services.
func (h *handler) newRequest(w http.ResponseWriter, r *http.Request, values url.Values) (*page.Request, *conn) {
	c := &conn{Local: serve.Local{Table: h.env.Table}, origin: originOf(r), audited: h.audited, calls: map[string]int{}}
	return &page.Request{HTTP: r, Header: w.Header(), Conn: c, Principal: access.From(r.Context()), Now: time.Now(), Types: h.env.Types, Values: values}, c
}

// Invoke implements grpc.ClientConnInterface.
func (c *conn) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	callerMD, _ := metadata.FromOutgoingContext(ctx)
	md := metadata.Join(callerMD, c.origin)

	if c.idempotencyPrefix != "" && options.RetryOf(method).UsesKey() {
		c.mu.Lock()
		c.calls[method]++
		md.Append(options.HeaderKey, fmt.Sprint(c.idempotencyPrefix, method, c.calls[method]))
		c.mu.Unlock()
	}

	// Clone the request: a service may modify it while the view is still reading the original.
	request := proto.Clone(req.(proto.Message))
	ctx = serve.WithWarnings(ctx)
	err := c.Local.Invoke(metadata.NewOutgoingContext(ctx, md), method, request, resp)
	if err == nil {
		c.mu.Lock()
		c.warnings = append(c.warnings, serve.Warnings(ctx)...)
		c.mu.Unlock()
	}

	if serve.IsDenial(err) {
		c.denied.Store(true)
	}
	if c.audited[method] || serve.IsDenial(err) {
		c.wroteAuditRecord.Store(true)
	}
	return err
}
