// Package grpclimit contains interceptors that rate-limit the calls of a gRPC server.
//
//	l := grpclimit.New(c.Limits(), grpclimit.ByMetadata("x-api-key"), nil)
//	server := grpc.NewServer(grpc.ChainUnaryInterceptor(l.Unary), grpc.ChainStreamInterceptor(l.Stream))
//
// The [Key] says who made a call, and the policies in the cluster say how many calls that client may make. Until a policy applies, all
// calls are allowed; see [limits.Service.CreatePolicy].
//
// A denied call fails with RESOURCE_EXHAUSTED and a google.rpc.RetryInfo. Responses also have the trailers ratelimit and
// ratelimit-policy, in the format of the HTTP headers that package httplimit sets.
//
// While the cluster is unavailable, calls are allowed. [Options] has the settings to change that, and to save round trips.
package grpclimit

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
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
	"github.com/holdfastdb/holdfast/client/limits/internal/slots"
)

// Key maps a gRPC call to the limits.Request to check. If it returns false, the call is not limited.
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

// Options are the options of [New].
type Options struct {
	// Leased makes the limiter decide locally from leased tokens, which saves most round trips; see limits.Service.Async.
	Leased bool
	// FailClosed rejects calls while the cluster is unavailable. By default they are allowed (fail open). Errors other
	// than an outage always reject the call; see limits.IsOutage.
	FailClosed bool
	// Logger logs calls that could not be checked. The default is slog.Default().
	Logger *slog.Logger
}

// Limiter contains the interceptors Unary and Stream. It is safe for concurrent use.
type Limiter struct {
	service *limits.Service
	key     Key
	opts    Options // with the defaults filled in
}

// New returns a limiter. service is the result of client.Client.Limits. opts may be nil.
func New(service *limits.Service, key Key, opts *Options) *Limiter {
	var o Options
	if opts != nil {
		o = *opts
	}

	o.Logger = cmp.Or(o.Logger, slog.Default())
	return &Limiter{service: service, key: key, opts: o}
}

// Unary is a grpc.UnaryServerInterceptor.
func (l *Limiter) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (resp any, _ error) {
	setTrailer := func(md metadata.MD) { _ = grpc.SetTrailer(ctx, md) } // cannot fail within a call
	err := l.limit(ctx, info.FullMethod, setTrailer, func() (err error) {
		resp, err = handle(ctx, req)
		return err
	})
	return resp, err
}

// Stream is a grpc.StreamServerInterceptor. It limits the number of streams, not of messages.
func (l *Limiter) Stream(srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return l.limit(st.Context(), info.FullMethod, st.SetTrailer, func() error { return handle(srv, st) })
}

// limit calls handle if the limits allow a call. It frees the slots of concurrency limits when handle returns or panics.
func (l *Limiter) limit(ctx context.Context, method string, setTrailer func(metadata.MD), handle func() error) error {
	req, limited := l.key(ctx, method)
	if !limited {
		return handle()
	}

	decide := l.service.Check
	if l.opts.Leased {
		decide = l.service.Async
	}

	d, err := decide(ctx, req)
	switch {
	case err != nil && ctx.Err() != nil: // clients must not bypass the limit by canceling early
		return status.FromContextError(ctx.Err()).Err()
	case errors.Is(err, client.ErrInvalid): // invalid values must not bypass the limit either
		return status.Errorf(codes.InvalidArgument, "the call cannot be rate limited: %v", err)
	case err != nil && !limits.IsOutage(err):
		l.opts.Logger.Error("cannot check the rate limit, call rejected", "error", err)
		return status.Error(codes.Internal, "the rate limits of this service are not set up correctly")
	case err != nil && l.opts.FailClosed:
		l.opts.Logger.Warn("cannot check the rate limit, call rejected", "error", err)
		return status.Error(codes.Unavailable, "cannot check the rate limit") // the cause names the cluster's addresses
	case err != nil:
		l.opts.Logger.Warn("cannot check the rate limit, call allowed", "error", err)
		return handle()
	}

	if md := trailers(&d); len(md) > 0 {
		setTrailer(md)
	}
	if !d.Allowed {
		return denialError(&d)
	}

	defer slots.Release(ctx, l.service, req, &d, l.opts.Logger)
	return handle()
}

// trailers returns the HTTP rate limit headers of a decision as gRPC metadata.
func trailers(d *limits.Decision) metadata.MD {
	h := make(http.Header)
	httplimit.SetHeaders(h, d)

	md := metadata.MD{}
	for name, values := range h {
		md[strings.ToLower(name)] = values
	}
	return md
}

// denialError returns RESOURCE_EXHAUSTED, with a RetryInfo if waiting can help.
func denialError(d *limits.Decision) error {
	s := status.New(codes.ResourceExhausted, "rate limit exceeded")
	if d.RetryAfter >= 0 {
		if detailed, err := s.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(d.RetryAfter)}); err == nil {
			s = detailed
		}
	}
	return s.Err()
}
