package serve

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Local is an in-process grpc.ClientConnInterface that calls the operations of a Table directly. Its calls
// take the same path as gRPC requests.
type Local struct {
	*Table
	// Default is the principal for calls whose context has none. It may be nil.
	Default *access.Principal
}

// withDefaultPrincipal attaches the Default principal to ctx, unless ctx already has one.
func (l Local) withDefaultPrincipal(ctx context.Context) context.Context {
	if access.From(ctx) == nil {
		return access.With(ctx, l.Default)
	}
	return ctx
}

// Call is like Table.Call, but falls back to the Default principal.
func (l Local) Call(ctx context.Context, method string, req proto.Message) (proto.Message, error) {
	return l.Table.Call(l.withDefaultPrincipal(ctx), method, req)
}

// Stream is like Table.Stream, but falls back to the Default principal.
func (l Local) Stream(method string, st grpc.ServerStream) error {
	return l.Table.Stream(method, StreamWithContext(l.withDefaultPrincipal(st.Context()), st))
}

// Invoke implements grpc.ClientConnInterface.
func (l Local) Invoke(ctx context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	if md, ok := metadata.FromOutgoingContext(ctx); ok { // as a server would receive it
		ctx = metadata.NewIncomingContext(ctx, md)
	}

	resp, err := l.Call(ctx, method, req.(proto.Message))
	if err != nil {
		return err
	}

	proto.Merge(reply.(proto.Message), resp)
	return nil
}

// NewStream implements grpc.ClientConnInterface.
func (Local) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "an in-process connection has no streams")
}

// API returns the connection that services receive as Env.API: an in-process connection whose calls run as the node, with all
// permissions.
func API(t *Table) grpc.ClientConnInterface {
	return nodeConn{Local{t, access.Unrestricted(access.NodeName)}}
}

// nodeConn is the connection that API returns.
type nodeConn struct{ Local }

// Invoke implements grpc.ClientConnInterface.
func (a nodeConn) Invoke(ctx context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	// Services may modify their requests. Clone the request so that, as over a network, the caller does not see the
	// changes.
	resp, err := a.CallAs(ctx, a.Default, method, proto.Clone(req.(proto.Message)))
	if err == nil {
		proto.Merge(reply.(proto.Message), resp)
	}
	return err
}

// CallAs executes a method as a new request from principal p. The request does not inherit the frame or the headers of
// ctx. If the request in ctx has an idempotency key, the new one is a step of it (see StepCaller). Authorization and the Hook apply as usual.
func (t *Table) CallAs(ctx context.Context, p *access.Principal, method string, req proto.Message) (proto.Message, error) {
	t.addMu.RLock()
	o := t.methods[method]
	t.addMu.RUnlock()

	if o == nil || o.newRequest == nil {
		return nil, noMethod(method)
	}

	if a := attemptOf(ctx); a != nil && !o.retry.ReadOnly {
		step, err := a.stepForRequest(method, req)
		if err != nil {
			return nil, err
		}
		ctx = context.WithValue(ctx, attemptKey{}, step)
	}

	ctx = WithResponseCopies(ctx, 0)
	ctx = context.WithValue(ctx, identityKey{}, nil)
	ctx = metadata.NewIncomingContext(ctx, nil)
	return o.call(access.With(ctx, p), req)
}
