package serve

import (
	"context"
	"net/http"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Hook sees the calls of all data types, for audit and approvals. The caller is access.From(ctx).
type Hook interface {
	// Watches reports whether Around must be called for an operation. It is asked when the node starts.
	Watches(Info) bool
	// Around handles a call that its rule has admitted. next executes it. For HTTP operations and streams, next sends the
	// answer itself and returns no message.
	Around(ctx context.Context, c *Call, next func(context.Context) (proto.Message, error)) (proto.Message, error)
	// Denied reports that a principal was refused any operation, watched or not. It must not block.
	Denied(ctx context.Context, c *Call, err error)
}

// Info describes an operation.
type Info struct {
	Rule
	// Name is Op.Method.
	Name string
	// Method is the full gRPC name, /package.Service/Method. It is empty if the operation exists only in frames or HTTP.
	Method string
	// Type and Number identify the operation in frames. Number is 0 if it cannot be in one.
	Type, Number uint8
	Stream, HTTP bool
	Audit        AuditClass
	Getter       Getter
	// PlainNames is set by Op.WithPlainNames.
	PlainNames bool
	// FramedRequest returns an empty request for frames. It is nil unless the operation is planned there.
	FramedRequest func() proto.Message
}

// Call is a request as a Hook sees it.
type Call struct {
	Info
	// Names are those that On or OnAll found.
	Names []string
	// Request is nil for streams and HTTP operations, and may be nil in a denial.
	Request proto.Message
	// HTTPRequest is set for HTTP operations.
	HTTPRequest *http.Request
	// Executed is true for planned steps in frames. They are executed with their frame, so Around cannot prevent them.
	Executed bool
	// Replayed is true if the operation came in a frame that was received before.
	Replayed bool
	// Own is true for a change that the node makes by itself, as opposed to a step of another call.
	Own bool
}

func (o *operation) info() Info {
	return Info{
		Rule: o.rule, Name: o.Method, Method: o.fullName, Type: o.of.id, Number: o.Number, Stream: o.stream != nil, HTTP: o.http != nil,
		Audit: o.Audit, Getter: o.getter, PlainNames: o.plainNames, FramedRequest: o.framed,
	}
}

func (o *operation) describe(q any) *Call {
	c := &Call{Info: o.info(), Names: o.namesOf(q)}
	c.Request, _ = q.(proto.Message)
	c.HTTPRequest, _ = q.(*http.Request)
	return c
}

// report passes err to the hook if it is a denial, and returns it.
func (o *operation) report(ctx context.Context, q any, err error) error {
	if IsDenial(err) && o.of.table.hook != nil && access.From(ctx) != nil {
		o.of.table.hook.Denied(ctx, o.describe(q), err)
	}
	return err
}

// guard executes a request with next if the rule and the hook allow it.
func (o *operation) guard(ctx context.Context, q any, next func(context.Context) (proto.Message, error)) (r proto.Message, err error) {
	if err = o.authorize(access.From(ctx), q); err == nil {
		if t := o.of.table.tracer; t != nil && o.scope != Public {
			ctx = t.Begin(ctx, o.spanName())
		}
		r, err = o.around(ctx, q, next)
	}
	return r, o.report(ctx, q, err)
}

func (o *operation) around(ctx context.Context, q any, next func(context.Context) (proto.Message, error)) (_ proto.Message, err error) {
	defer o.of.table.Contain(&err)
	ctx = WithRule(ctx, &o.rule)
	if o.watched.Load() {
		return o.of.table.hook.Around(ctx, o.describe(q), next)
	}
	return next(ctx)
}

// Operations describes all operations.
func (t *Table) Operations() []Info {
	list := make([]Info, len(t.all))
	for i, o := range t.all {
		list[i] = o.info()
	}
	return list
}

// Observe runs a command of a foreign protocol if the caller has the role of a method for a name. The Hook sees the
// command as the request q of that method.
func (t *Table) Observe(ctx context.Context, method, name string, q proto.Message, run func() error) error {
	o := t.methods[method]
	err := o.rule.allow(access.From(ctx), name)
	if err == nil {
		_, err = o.around(ctx, q, func(context.Context) (proto.Message, error) { return nil, run() })
	}
	return o.report(ctx, q, err)
}

// ObserveOwn runs an administrative change that the node makes by itself. The Hook sees it as an operation with the
// request q.
func (t *Table) ObserveOwn(ctx context.Context, area access.Area, operation string, q proto.Message, run func() error) error {
	if t.hook == nil {
		return run()
	}

	c := &Call{Info: Info{Rule: Rule{Area: area, Role: Admin}, Name: operation, Audit: ConfigChange}, Request: q, Own: true}
	ctx = access.With(ctx, access.Unrestricted(access.NodeName))
	_, err := t.hook.Around(ctx, c, func(context.Context) (proto.Message, error) { return nil, run() })
	return err
}

// Denied reports to the Hook that a caller was refused something that is not in the table.
func (t *Table) Denied(ctx context.Context, c *Call, err error) {
	if t.hook != nil {
		t.hook.Denied(ctx, c, err)
	}
}

type onDenialKey struct{}

// OnDenial returns a context in which Allow also passes its errors to f.
func OnDenial(ctx context.Context, f func(ctx context.Context, err error, names ...string)) context.Context {
	return context.WithValue(ctx, onDenialKey{}, f)
}
