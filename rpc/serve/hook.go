package serve

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Hook intercepts the requests of all data types, like a gRPC interceptor. It implements auditing and approvals. The
// request's principal is access.From(ctx).
type Hook interface {
	// Intercepts reports whether Around must be called for an operation. It is only called during startup.
	Intercepts(Info) bool
	// Around wraps a request that has passed its operation's Rule. Calling next executes the request. For HTTP
	// operations and streams, next writes the response itself and returns a nil message.
	Around(ctx context.Context, c *Call, next func(context.Context) (proto.Message, error)) (proto.Message, error)
	// Denied is called when a principal is denied access to any operation, whatever Intercepts returns. It must not block.
	Denied(ctx context.Context, c *Call, err error)
}

// Info is the static description of an operation, as a Hook sees it.
type Info struct {
	Rule
	// Name is the operation's short name (Op.Method): the method name without its service, or an HTTP pattern.
	Name string
	// Method is the full gRPC name, /package.Service/Method. It is empty if the operation is only available in frames
	// or over plain HTTP.
	Method string
	// Type and Number identify the operation in frames. Number is 0 if the operation is not available in frames.
	Type, Number uint8
	// Stream is true for a gRPC stream, and HTTP for a plain HTTP handler.
	Stream, HTTP bool
	// Audit determines whether and how the audit log records the operation.
	Audit AuditClass
	// AuditGetter identifies the method that reads the target of a change, for the audit diff. It is zero if there is none.
	AuditGetter AuditGetter
	// PlainNames is true if the operation's resource names are not personal data, so the audit log may show them; see
	// Op.WithPlainNames.
	PlainNames bool
	// Retry is the operation's retry behavior outside frames.
	Retry options.Retry
	// FramedRequest returns an empty message of the request type used in frames. It is nil unless the operation is
	// executed there as a planned step.
	FramedRequest func() proto.Message
}

// Call is a request as a Hook sees it.
type Call struct {
	Info
	// Names are the resource names that the functions passed to On or OnAll extracted from the request.
	Names []string
	// Request is nil for streams and HTTP operations, and may be nil in a denial.
	Request proto.Message
	// Executed is true if the operation is a planned step that has already been executed with its frame, so Around
	// cannot prevent it.
	Executed bool
	// Replayed is true if the operation's frame is a retry of one that the shard has already executed.
	Replayed bool
	// Internal is true for a change that the node initiates itself (see Table.ObserveInternal), as opposed to a step of another
	// request.
	Internal bool

	op *operation // nil if the call did not come from the dispatcher
}

// CurrentNames is like Names, but extracts the names again. It therefore omits a secret that the handler has removed from Request.
func (c *Call) CurrentNames() []string {
	if c.op == nil || c.Request == nil {
		return c.Names
	}
	return c.op.namesOf(c.Request)
}

func (o *operation) info() Info {
	return Info{
		Rule:          o.rule,
		Name:          o.Method,
		Method:        o.fullName,
		Type:          o.dataType.id,
		Number:        o.Number,
		Stream:        o.stream != nil,
		HTTP:          o.http != nil,
		Audit:         o.Audit,
		AuditGetter:   o.getter,
		PlainNames:    o.plainNames,
		Retry:         o.retry,
		FramedRequest: o.newFrameRequest,
	}
}

// describe returns the Call for req, which is a proto.Message, an *http.Request or nil.
func (o *operation) describe(req any) *Call {
	c := &Call{Info: o.info(), Names: o.namesOf(req), op: o}
	c.Request, _ = req.(proto.Message)
	return c
}

// reportDenial passes err to the hook if it is a denial, and returns it.
func (o *operation) reportDenial(ctx context.Context, req any, err error) error {
	if IsDenial(err) && o.dataType.table.hook != nil && access.From(ctx) != nil {
		o.dataType.table.hook.Denied(ctx, o.describe(req), err)
	}
	return err
}

// guard authorizes a request, starts its trace span and executes it by calling next. It reports denials.
func (o *operation) guard(ctx context.Context, req any, next func(context.Context) (proto.Message, error)) (resp proto.Message, err error) {
	if err = o.authorize(access.From(ctx), req); err == nil {
		if t := o.dataType.table.tracer; t != nil && o.scope != Public {
			ctx = t.Begin(ctx, o.spanName())
		}
		resp, err = next(ctx)
	}
	return resp, o.reportDenial(ctx, req, err)
}

// around calls next with the operation's rule in the context, through the hook if the hook intercepts the operation. It converts
// a panic into an error.
func (o *operation) around(ctx context.Context, req any, next func(context.Context) (proto.Message, error)) (_ proto.Message, err error) {
	defer o.dataType.table.recoverPanic(&err)
	ctx = WithRule(ctx, &o.rule)
	if o.watched.Load() {
		return o.dataType.table.hook.Around(ctx, o.describe(req), next)
	}
	return next(ctx)
}

// Operations returns the Info of every operation in the table.
func (t *Table) Operations() []Info {
	list := make([]Info, len(t.all))
	for i, o := range t.all {
		list[i] = o.info()
	}
	return list
}

// Observe authorizes and audits a command of a third-party protocol as if it were the request req to the given gRPC
// method, which must exist. It calls run if the principal has the method's role for the resource name.
func (t *Table) Observe(ctx context.Context, method, name string, req proto.Message, run func() error) error {
	o := t.methods[method]
	err := o.rule.allow(access.From(ctx), name)
	if err == nil {
		_, err = o.around(ctx, req, func(context.Context) (proto.Message, error) { return nil, run() })
	}
	return o.reportDenial(ctx, req, err)
}

// ObserveInternal audits an administrative change that the node initiates itself. run makes the change. It is called through the Hook,
// as if it were a ConfigChange operation with the request req.
func (t *Table) ObserveInternal(ctx context.Context, area access.Area, operation string, req proto.Message, run func() error) error {
	if t.hook == nil {
		return run()
	}

	c := &Call{Info: Info{Rule: Rule{Area: area, Role: Admin}, Name: operation, Audit: ConfigChange}, Request: req, Internal: true}
	ctx = access.With(ctx, access.Unrestricted(access.NodeName))
	_, err := t.hook.Around(ctx, c, func(context.Context) (proto.Message, error) { return nil, run() })
	return err
}

// ReportDenial reports to the Hook that a client was denied access to something other than an operation of the table.
func (t *Table) ReportDenial(ctx context.Context, c *Call, err error) {
	if t.hook != nil {
		t.hook.Denied(ctx, c, err)
	}
}

type onDenialKey struct{}

// OnDenial returns a context in which Allow also passes its errors to f.
func OnDenial(ctx context.Context, f func(ctx context.Context, err error, names ...string)) context.Context {
	return context.WithValue(ctx, onDenialKey{}, f)
}
