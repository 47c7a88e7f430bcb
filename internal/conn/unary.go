package conn

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/apierror"
	"github.com/holdfastdb/holdfast/api/pb/options"
)

// keyTTL is the TTL of the idempotency keys that the SDK generates, in seconds. It must exceed maxTimeout.
const keyTTL = "300"

// Retrying returns the connection for unary gRPC calls, which are for operations that do not belong to a single shard and so cannot
// use frames. It retries each call as the method declares (see options.Retry), gives up after Config.Timeout, and returns the
// errors of this package. The error is ErrOutcomeUnknown if a write may have been executed. c may be nil in a test double.
func (c *Conn) Retrying() grpc.ClientConnInterface { return retryingConn{c} }

type retryingConn struct{ *Conn }

// callOption is an option of a call on the connection that Retrying returns.
type callOption struct {
	grpc.EmptyCallOption
	wait time.Duration
	key  string
}

// MayTake returns an option for a call that may legitimately take up to wait. Attempts start only within Config.Timeout, but may
// run until Config.Timeout plus wait has passed.
func MayTake(wait time.Duration) grpc.CallOption { return callOption{wait: wait} }

// WithKey returns an option that gives a write an idempotency key of the user, which the cluster remembers for a day. If key is
// empty, the call gets a random, short-lived key as usual.
func WithKey(key string) grpc.CallOption { return callOption{key: key} }

// Invoke implements grpc.ClientConnInterface.
func (c retryingConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if c.Conn == nil {
		return fmt.Errorf("%w: a test double has no cluster; use package holdfasttest", ErrUnavailable)
	}

	var wait time.Duration
	var key string
	for _, opt := range opts {
		if o, ok := opt.(callOption); ok {
			wait = cmp.Or(o.wait, wait)
			key = cmp.Or(o.key, key)
		}
	}

	policy := options.RetryOf(method)
	ctx = withKey(ctx, policy, key)
	if policy.RejectsKey != "" { // not hedged, because both copies could take effect
		return c.retry(ctx, wait, policy, func(ctx context.Context) error { return c.Conn.Invoke(ctx, method, req, resp, opts...) })
	}

	// A hedged write takes over from the earlier attempt and starts again, so hedging a write that is only slow would starve it.
	trigger := awaitUnhealthy
	if policy.ReadOnly && !policy.Slow {
		trigger = awaitDelay
	}

	// Hedged copies run concurrently, so each needs its own response.
	response := resp.(proto.Message)
	send := func(ctx context.Context) (proto.Message, error) {
		own := response.ProtoReflect().New().Interface()
		return own, c.Conn.Invoke(ctx, method, req, own, opts...)
	}

	return c.retry(ctx, wait, policy, func(ctx context.Context) error {
		winner, err := c.hedge(ctx, policy, trigger, send)
		if err == nil {
			proto.Merge(response, winner)
		}
		return err
	})
}

// withKey returns a context with the idempotency headers for one call. It removes any that ctx already has: a proxy may have
// copied them from its own request, and they would make all of that request's calls conflict.
func withKey(ctx context.Context, policy options.Retry, key string) context.Context {
	md, ok := metadata.FromOutgoingContext(ctx)
	if !ok {
		md = metadata.MD{}
	}
	md.Delete(options.HeaderKey)
	md.Delete(options.HeaderTTL)

	switch {
	case key != "":
		md.Set(options.HeaderKey, key)
	case policy.UsesKey():
		md.Set(options.HeaderKey, rand.Text())
		md.Set(options.HeaderTTL, keyTTL)
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// WithHeader returns a context that adds a metadata header to outgoing calls, replacing any earlier values of that header.
func WithHeader(ctx context.Context, name, value string) context.Context {
	md, ok := metadata.FromOutgoingContext(ctx)
	if !ok {
		md = metadata.MD{}
	}
	md.Set(name, value)
	return metadata.NewOutgoingContext(ctx, md)
}

// retry runs call with exponential backoff until it succeeds, fails with an error that policy does not allow retrying, or
// times out.
func (c *Conn) retry(ctx context.Context, wait time.Duration, policy options.Retry, call func(context.Context) error) error {
	attemptCtx, cancel := context.WithTimeout(ctx, c.cfg.Timeout+wait)
	defer cancel()

	ctx = attemptCtx
	if wait > 0 {
		ctx, cancel = context.WithTimeout(attemptCtx, c.cfg.Timeout)
		defer cancel()
	}

	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}

	maybeExecuted := false // an earlier attempt may have had an effect
	for backoff := retryBackoff(); ; {
		err, message := unaryError(call(attemptCtx))

		// The cluster does not record these rejections, so they do not rule out that an earlier attempt takes effect.
		if maybeExecuted && !policy.ReadOnly && (IsAuthError(err) || errors.Is(err, ErrExhausted)) {
			return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
		}

		outcomeUnknown := errors.Is(err, ErrOutcomeUnknown)
		retriable := errors.Is(err, ErrUnavailable)
		if outcomeUnknown {
			retriable = policy.RejectsKey == ""
		}
		if !retriable {
			return err
		}

		maybeExecuted = maybeExecuted || outcomeUnknown
		if backoff.Sleep(ctx) == nil {
			_ = c.refresh(ctx) // to try another node if this one is down
			continue
		}

		kind := ErrUnavailable
		if maybeExecuted && !policy.ReadOnly {
			kind = ErrOutcomeUnknown
		} else if last, ok := errors.AsType[*apierror.Error](err); ok && last.Retryable {
			kind = &apierror.Error{Reason: last.Reason, Retryable: true, RetryAfter: last.RetryAfter, Kind: ErrUnavailable}
		}
		return fmt.Errorf("%w: %w: %s", kind, ctx.Err(), message)
	}
}

// unaryError converts a gRPC error to an SDK error. It also returns the bare status message.
func unaryError(err error) (_ error, message string) {
	if err == nil || errors.Is(err, ErrClosed) {
		return err, ""
	}

	message = status.Convert(err).Message()
	if errors.Is(err, ErrOutcomeUnknown) { // the connection was lost
		return err, message
	}
	return FromStatus(err), message
}
