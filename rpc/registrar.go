package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/protocol/warning"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// register registers a gRPC service. Its methods are handled by the table of operations once the node is open.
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

// table returns the operations of an open node.
func (s *Server) table() (*serve.Table, error) {
	if open := s.open.Load(); open != nil {
		return open.table, nil
	}
	return nil, serve.StatusOf(s.notReady())
}

// Local returns a connection to the services of an open node, for callers in this process.
func (s *Server) Local() (serve.Local, error) {
	t, err := s.table()
	return serve.Local{Table: t}, err
}

// decodeRequest decodes a request. If that fails, it returns an error for an invalid request. gRPC would report an
// internal error of the server.
func decodeRequest(decode func(any) error, q codec.Target) error {
	if err := decode(&q); err != nil {
		return err
	}
	if q.Err != nil && serve.KindOf(q.Err) == serve.Internal { // only the errors of Admit have a kind
		return serve.StatusOf(serve.Invalidf("malformed request: %v", q.Err))
	}
	return serve.StatusOf(q.Err)
}

// unary handles a unary call.
func (s *Server) unary(ctx context.Context, method string, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
	begin := time.Now()
	var t *serve.Table
	ctx, err := s.identifyCall(ctx)
	if err == nil {
		t, err = s.table()
	}
	if err == nil {
		err = t.Admit(ctx, method)
	}

	var claim *budget.Claim
	var leave func()
	if err == nil {
		claim, leave, err = s.enter(ctx)
	}

	if err != nil {
		s.options.Metrics.called(method, begin, err, nil)
		return nil, err
	}

	defer leave()
	ctx = serve.WithResponseCopies(budget.With(ctx, claim), protobufCopies)
	answer, err := s.call(ctx, t, method, begin, decode, next)
	if err != nil {
		claim.End()
		return nil, err
	}
	return endAfterSending(ctx, claim, answer), nil
}

// call decodes and executes a unary call that was admitted.
func (s *Server) call(ctx context.Context, t *serve.Table, method string, begin time.Time, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
	q, repair, err := t.Request(method)
	if err != nil {
		return nil, serve.StatusOf(err)
	}

	if err := receive(ctx, decode, codec.Target{Message: q, Repair: repair}); err != nil {
		return nil, err
	}

	return next(ctx, q, &grpc.UnaryServerInfo{FullMethod: method}, func(ctx context.Context, q any) (any, error) {
		defer s.options.Metrics.requests.called(ctx, t.AreaOf(method), method, q, begin)
		ctx = serve.WithWarnings(ctx)
		answer, err := t.Call(ctx, method, q.(proto.Message))
		if err != nil {
			return nil, err
		}

		for _, text := range serve.Warnings(ctx) {
			_ = grpc.SetTrailer(ctx, metadata.Pairs(warning.Trailer, warning.Encode(text))) // fails only if the caller has gone
		}
		return answer, nil
	})
}

func (s *Server) stream(method string, st grpc.ServerStream) error {
	t, err := s.table()
	if err != nil {
		return err
	}
	return t.Stream(method, st)
}
