package conn

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// RetryPolicy describes the side effects of a call, which determine whether Call may retry it and whether it may hedge it, that is,
// send it to a second node while the first has not responded.
type RetryPolicy uint8

// The retry policies.
const (
	NotIdempotent RetryPolicy = iota // never retried once it may have been executed
	Idempotent                       // retried, but not hedged
	// ReadOnly is for calls that change nothing. A slow call is hedged if its node fails a health check.
	ReadOnly
	// CheapRead is for cheap calls that change nothing. A slow call is always hedged.
	CheapRead
	// Deduplicated is for writes that nodes deduplicate by idempotency key. Call generates the key. A slow call is always hedged.
	Deduplicated
	// ReplaySafe is for idempotent writes that no later write reverses, so that even a delayed duplicate is harmless. A slow call is
	// always hedged.
	ReplaySafe
	// ExpensiveReplaySafe is like ReplaySafe, but a slow call is hedged only if its node fails a health check.
	ExpensiveReplaySafe
)

func (e RetryPolicy) writes() bool { return e != ReadOnly && e != CheapRead }

// Call makes a unary gRPC call, for operations that do not belong to a single shard and so cannot use frames. method must be a
// method of a generated client that was created on c. Call retries only if the failed attempt was certainly not executed, or if the
// RetryPolicy allows a second execution. It gives up after Config.Timeout, with ErrOutcomeUnknown if a write may have been executed.
func Call[Q, R any](ctx context.Context, c *Conn, policy RetryPolicy, method func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) (R, error) {
	return LongCall(ctx, c, 0, policy, method, req)
}

// LongCall is like Call, for a method that may legitimately take up to wait. Attempts start only within Config.Timeout, but may
// run until Config.Timeout plus wait has passed.
func LongCall[Q, R any](ctx context.Context, c *Conn, wait time.Duration, policy RetryPolicy, method func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) (resp R, err error) {
	if c == nil {
		return resp, fmt.Errorf("%w: a test double has no cluster; use package holdfasttest", ErrUnavailable)
	}
	if policy == Deduplicated {
		ctx = WithHeader(ctx, "idempotency-key", rand.Text())
	}

	send := func(ctx context.Context) (R, error) { return method(ctx, req) }
	err = c.retry(ctx, wait, policy, func(ctx context.Context) (err error) {
		switch policy {
		case CheapRead, Deduplicated, ReplaySafe:
			resp, err = hedge(ctx, c, policy, awaitDelay, send)
		case ReadOnly, ExpensiveReplaySafe:
			resp, err = hedge(ctx, c, policy, c.awaitUnhealthy, send)
		case NotIdempotent, Idempotent: // not hedged: a delayed copy could undo a later write
			resp, err = send(ctx)
		}
		return err
	})

	return resp, err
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
func (c *Conn) retry(ctx context.Context, wait time.Duration, policy RetryPolicy, call func(context.Context) error) error {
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
	for backoff := 10 * time.Millisecond; ; backoff = min(2*backoff, time.Second) {
		err, message := unaryError(call(attemptCtx))
		if maybeExecuted && policy.writes() && IsAuthError(err) {
			return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
		}

		outcomeUnknown := errors.Is(err, ErrOutcomeUnknown)
		retriable := errors.Is(err, ErrUnavailable)
		if outcomeUnknown {
			retriable = policy != NotIdempotent
		}
		if !retriable {
			return err
		}

		maybeExecuted = maybeExecuted || outcomeUnknown
		if sleep.For(ctx, backoff) == nil {
			_ = c.refresh(ctx) // to try another node if this one is down
			continue
		}

		kind := ErrUnavailable
		if maybeExecuted && policy.writes() {
			kind = ErrOutcomeUnknown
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

	if denial := AsAuthError(err); denial != nil {
		return denial, message
	}

	kind := resultErrors[status.Code(err)]
	for _, d := range status.Convert(err).Details() {
		info, ok := d.(*errdetails.ErrorInfo)
		if !ok {
			continue
		}

		switch info.Reason {
		case "OVERLOADED", "EXPIRED":
			kind = ErrUnavailable
		case "APPROVAL_REQUIRED":
			kind = ErrApprovalRequired
		case "GONE":
			kind = ErrGone
		}
	}

	switch {
	case status.Code(err) == codes.Canceled: // the call may have been executed
		kind = ErrOutcomeUnknown
	case kind == nil:
		return errors.New("holdfast: " + message), message
	}
	return fmt.Errorf("%w: %s", kind, message), message
}
