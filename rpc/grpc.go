package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/warning"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// register registers a gRPC service from its protobuf descriptor. Its methods dispatch to the serve.Table, which exists only
// once the node is open.
func (s *Server) register(name protoreflect.FullName) {
	methods, err := serve.Methods(name)
	if err != nil {
		panic(fmt.Sprintf("register a gRPC service: %v", err)) // a mistake in the list of types
	}

	d := &grpc.ServiceDesc{ServiceName: string(name)}
	for i := range methods.Len() {
		m := methods.Get(i)
		d.Metadata = m.ParentFile().Path() // for reflection
		full := "/" + string(name) + "/" + string(m.Name())

		if m.IsStreamingClient() || m.IsStreamingServer() {
			d.Streams = append(d.Streams, grpc.StreamDesc{
				StreamName: string(m.Name()), ClientStreams: m.IsStreamingClient(), ServerStreams: m.IsStreamingServer(),
				Handler: func(_ any, st grpc.ServerStream) error { return s.stream(full, st) },
			})
			continue
		}

		d.Methods = append(d.Methods, grpc.MethodDesc{
			MethodName: string(m.Name()),
			Handler: func(_ any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
				return s.unary(ctx, full, decode, next)
			},
		})
	}

	s.GRPC.RegisterService(d, nil)
}

// table returns the node's operation table, or an UNAVAILABLE status if the node is not open yet.
func (s *Server) table() (*serve.Table, error) {
	if open := s.open.Load(); open != nil {
		return open.table, nil
	}
	return nil, serve.StatusOf(s.notReady())
}

// Local returns an in-process connection to the node's services. It fails with UNAVAILABLE if the node is not open yet.
func (s *Server) Local() (serve.Local, error) {
	t, err := s.table()
	return serve.Local{Table: t}, err
}

// decodeRequest decodes a request, and reports a malformed one as an invalid argument. gRPC itself would report it as an
// internal server error.
func decodeRequest(decode func(any) error, target codec.Target) error {
	if err := decode(&target); err != nil {
		return err
	}
	if target.Err != nil && serve.KindOf(target.Err) == serve.Internal { // only errors from target.Admit have a serve.Kind
		return serve.StatusOf(serve.Invalidf("malformed request: %v", target.Err))
	}
	return serve.StatusOf(target.Err)
}

// unary admits and executes a unary call. Admission comes before decoding, so a rejected request is never decoded.
func (s *Server) unary(ctx context.Context, method string, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
	begin := time.Now()

	// A rejected call never reaches the interceptors, so its metrics are recorded here.
	reject := func(err error) (any, error) {
		s.options.Metrics.observeCall(method, begin, err, nil)
		return nil, err
	}

	ctx, err := s.identifyCall(ctx)
	if err != nil {
		return reject(err)
	}

	t, err := s.table()
	if err != nil {
		return reject(err)
	}
	if err := t.Admit(ctx, method); err != nil {
		return reject(err)
	}

	reservation, leave, err := s.admitRequest(ctx)
	if err != nil {
		return reject(err)
	}
	defer leave()

	ctx = serve.WithResponseCopies(budget.NewContext(ctx, reservation), protobufCopies)
	resp, err := s.call(ctx, t, method, begin, decode, next)
	if err != nil {
		reservation.Release()
		return nil, err
	}

	// The response stays in memory until the client has read it, so the reservation outlives this function.
	return releaseAfterSending(ctx, reservation, resp), nil
}

// call decodes an admitted unary call and executes it through the interceptor chain.
func (s *Server) call(ctx context.Context, t *serve.Table, method string, begin time.Time, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
	req, repair, err := t.NewRequest(method)
	if err != nil {
		return nil, serve.StatusOf(err)
	}

	if err := receive(ctx, decode, codec.Target{Message: req, Repair: repair}); err != nil {
		return nil, err
	}

	return next(ctx, req, &grpc.UnaryServerInfo{FullMethod: method}, func(ctx context.Context, req any) (any, error) {
		defer s.options.Metrics.requests.observeCall(ctx, t.AreaOf(method), method, req, begin)
		ctx = serve.WithWarnings(ctx)
		resp, err := t.Call(ctx, method, req.(proto.Message))
		if err != nil {
			return nil, err
		}

		for _, text := range serve.Warnings(ctx) {
			_ = grpc.SetTrailer(ctx, metadata.Pairs(warning.Trailer, warning.Encode(text))) // fails only if the client has gone
		}
		return resp, nil
	})
}

// stream dispatches a streaming call. The interceptors have already authenticated and admitted it.
func (s *Server) stream(method string, st grpc.ServerStream) error {
	t, err := s.table()
	if err != nil {
		return err
	}
	return t.Stream(method, st)
}
