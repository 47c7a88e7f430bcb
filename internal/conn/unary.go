package conn

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Effect says whether a call may be executed twice.
type Effect uint8

// The effects of a call.
const (
	NotIdempotent Effect = iota // a second execution may do harm
	Idempotent                  // a second execution does no harm
	ReadOnly                    // the call changes nothing
)

// Unary makes a gRPC call outside of frames, for operations that do not belong to a single shard. Nodes do not
// recognize retries of such calls. So Unary only retries a call if it had no effect or if a second execution does no
// harm. It gives up after Config.Timeout.
func (c *Conn) Unary(ctx context.Context, effect Effect, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Timeout)
	defer cancel()
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	unsure := false // an earlier attempt may have had an effect
	for pause := 10 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		err, said := unaryError(call(ctx))
		if unsure && effect != ReadOnly && Denied(err) {
			return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
		}
		lost := errors.Is(err, ErrOutcomeUnknown)
		if !lost && !errors.Is(err, ErrUnavailable) || lost && effect == NotIdempotent {
			return err
		}
		unsure = unsure || lost
		if sleep(ctx, pause) == nil {
			_ = c.refresh(ctx) // to try another node if this one is down
			continue
		}
		kind := ErrUnavailable
		if unsure && effect != ReadOnly {
			kind = ErrOutcomeUnknown
		}
		return fmt.Errorf("%w: %w: %s", kind, ctx.Err(), said)
	}
}

// unaryError converts the error of a gRPC call to an error of the SDK. It also returns the message of the node.
func unaryError(err error) (_ error, said string) {
	if err == nil || errors.Is(err, ErrClosed) {
		return err, ""
	}
	said = status.Convert(err).Message()
	if errors.Is(err, ErrOutcomeUnknown) { // the connection was lost
		return err, said
	}
	if denial := Denial(err); denial != nil {
		return denial, said
	}
	kind := resultErrors[status.Code(err)]
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && (info.Reason == "OVERLOADED" || info.Reason == "EXPIRED") {
			kind = ErrUnavailable
		} else if ok && info.Reason == "APPROVAL_REQUIRED" {
			kind = ErrApprovalRequired
		}
	}
	switch {
	case status.Code(err) == codes.Canceled: // the call may have been executed
		kind = ErrOutcomeUnknown
	case kind == nil:
		return errors.New("holdfast: " + said), said
	}
	return fmt.Errorf("%w: %s", kind, said), said
}

// Call is like Unary, for a method of a generated client.
func Call[Q, R any](ctx context.Context, c *Conn, effect Effect, method func(context.Context, Q, ...grpc.CallOption) (R, error), q Q) (r R, err error) {
	err = c.Unary(ctx, effect, func(ctx context.Context) (err error) {
		r, err = method(ctx, q)
		return err
	})
	return r, err
}
