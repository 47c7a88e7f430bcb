package serve

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Local is a connection to the operations of this process for generated gRPC clients. REST requests use it, so that
// they are handled like gRPC requests.
type Local struct{ *Table }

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

// api is Env.API.
type api struct{ Local }

// Invoke implements grpc.ClientConnInterface.
func (a api) Invoke(ctx context.Context, method string, q, r any, _ ...grpc.CallOption) error {
	a.adding.RLock()
	o := a.methods[method]
	a.adding.RUnlock()
	if o == nil {
		return noMethod(method)
	}
	answer, err := o.call(metadata.NewIncomingContext(context.WithValue(ctx, whoKey{}, nil), nil), q.(proto.Message))
	if err == nil {
		proto.Merge(r.(proto.Message), answer)
	}
	return err
}
