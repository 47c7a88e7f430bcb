// Package grpclimit contains interceptors that rate-limit the calls of a gRPC server.
//
//	grpc.NewServer(grpc.ChainUnaryInterceptor(grpclimit.New(c.Limits(), key).Unary))
//
// A denied call fails with RESOURCE_EXHAUSTED and a google.rpc.RetryInfo. Responses also have the trailers ratelimit and
// ratelimit-policy, in the format of the HTTP headers that package httplimit sets.
package grpclimit

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
)

// Key returns the request to check for a call. If it returns false, the call is not limited.
type Key func(ctx context.Context, fullMethod string) (limits.Request, bool)

// ByMetadata returns a Key that identifies clients by a metadata value, such as an API key. Calls without the value are
// not limited.
func ByMetadata(name string) Key {
	return func(ctx context.Context, method string) (limits.Request, bool) {
		md, _ := metadata.FromIncomingContext(ctx)
		v := md.Get(name)
		if len(v) == 0 || v[0] == "" {
			return limits.Request{}, false
		}
		return limits.Request{Client: v[0], Resource: method}, true
	}
}

// Limiter contains the interceptors Unary and Stream. Change its fields before the first call.
type Limiter struct {
	Limits *limits.Limits
	Key    Key
	// Leased uses leased tokens, which saves most round trips; see limits.Limits.Async.
	Leased bool
	// FailClosed refuses calls while the cluster is unavailable. By default they are allowed.
	FailClosed bool
}

// New returns a limiter with the default settings.
func New(l *limits.Limits, key Key) *Limiter { return &Limiter{Limits: l, Key: key} }

// Unary is a grpc.UnaryServerInterceptor.
func (l *Limiter) Unary(ctx context.Context, q any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	headers, err := l.decide(ctx, info.FullMethod)
	if len(headers) > 0 {
		_ = grpc.SetTrailer(ctx, headers) // cannot fail within a call
	}
	if err != nil {
		return nil, err
	}
	return handle(ctx, q)
}

// Stream is a grpc.StreamServerInterceptor. It limits the number of new streams, not of messages.
func (l *Limiter) Stream(srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	headers, err := l.decide(st.Context(), info.FullMethod)
	if len(headers) > 0 {
		st.SetTrailer(headers)
	}
	if err != nil {
		return err
	}
	return handle(srv, st)
}

func (l *Limiter) decide(ctx context.Context, method string) (metadata.MD, error) {
	q, limited := l.Key(ctx, method)
	if !limited {
		return nil, nil
	}
	decide := l.Limits.Check
	if l.Leased {
		decide = l.Limits.Async
	}
	d, err := decide(ctx, q)
	switch {
	case err != nil && ctx.Err() != nil: // callers must not bypass the limit by canceling early
		return nil, status.FromContextError(ctx.Err()).Err()
	case errors.Is(err, client.ErrInvalid): // or by sending invalid values
		return nil, status.Errorf(codes.InvalidArgument, "the call cannot be rate limited: %v", err)
	case err != nil && l.FailClosed:
		return nil, status.Errorf(codes.Unavailable, "cannot check the rate limit: %v", err)
	case err != nil:
		return nil, nil //nolint:nilerr // by default, calls are allowed while the cluster is unavailable
	}
	h := make(http.Header)
	httplimit.SetHeaders(h, &d)
	md := metadata.MD{}
	for name, values := range h {
		md[strings.ToLower(name)] = values
	}
	if d.Allowed {
		return md, nil
	}
	s := status.New(codes.ResourceExhausted, "rate limit exceeded")
	if d.RetryAfter >= 0 {
		if with, err := s.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(d.RetryAfter)}); err == nil {
			s = with
		}
	}
	return md, s.Err()
}
