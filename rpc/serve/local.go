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

// Local is a connection to the operations of this process for generated gRPC clients. REST requests use it, so that
// they are handled like gRPC requests.
type Local struct {
	*Table
	// Default is the principal of calls whose context has none. It is optional.
	Default *access.Principal
}

func (l Local) identify(ctx context.Context) context.Context {
	if access.From(ctx) == nil {
		return access.With(ctx, l.Default)
	}
	return ctx
}

// Call is like Table.Call.
func (l Local) Call(ctx context.Context, method string, q proto.Message) (proto.Message, error) {
	return l.Table.Call(l.identify(ctx), method, q)
}

// Stream is like Table.Stream.
func (l Local) Stream(method string, st grpc.ServerStream) error {
	return l.Table.Stream(method, StreamWith(l.identify(st.Context()), st))
}

// Invoke implements grpc.ClientConnInterface.
func (l Local) Invoke(ctx context.Context, method string, q, r any, _ ...grpc.CallOption) error {
	if md, ok := metadata.FromOutgoingContext(ctx); ok { // created by the gateway from the HTTP headers
		ctx = metadata.NewIncomingContext(ctx, md)
	}

	answer, err := l.Call(ctx, method, q.(proto.Message))
	if err != nil {
		return err
	}

	proto.Merge(r.(proto.Message), answer)
	return nil
}

// NewStream implements grpc.ClientConnInterface.
func (Local) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "streams are not available over REST: use gRPC")
}

// API returns Env.API for a table.
func API(t *Table) grpc.ClientConnInterface {
	return api{Local{t, access.Unrestricted(access.NodeName)}}
}

type api struct{ Local }

// Invoke implements grpc.ClientConnInterface.
func (a api) Invoke(ctx context.Context, method string, q, r any, _ ...grpc.CallOption) error {
	// Services own their requests and may normalize them. Over a network, the caller would not see that either.
	answer, err := a.CallAs(ctx, a.Default, method, proto.Clone(q.(proto.Message)))
	if err == nil {
		proto.Merge(r.(proto.Message), answer)
	}
	return err
}

// CallAs executes a method as a new request of p, without the frame and headers of ctx. Rules and the Hook apply.
func (t *Table) CallAs(ctx context.Context, p *access.Principal, method string, q proto.Message) (proto.Message, error) {
	t.adding.RLock()
	o := t.methods[method]
	t.adding.RUnlock()

	if o == nil || o.request == nil {
		return nil, noMethod(method)
	}

	ctx = WithResponseCopies(ctx, 0)
	return o.call(access.With(metadata.NewIncomingContext(context.WithValue(ctx, whoKey{}, nil), nil), p), q)
}
