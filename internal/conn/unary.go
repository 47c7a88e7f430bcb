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

// Effect says whether a call may be executed twice.
type Effect uint8

// The effects of a call.
const (
	NotIdempotent Effect = iota // a second execution may do harm
	Idempotent                  // a second execution does no harm
	// ReadOnly is for calls that change nothing. If the answer is late and the node fails a health check, a second node is asked too.
	ReadOnly
	// QuickRead is like ReadOnly, for calls that cost a node little. If the answer is late, a second node is asked in any case.
	QuickRead
	// Keyed is for writes whose repetition nodes recognize by an idempotency key. Call draws the key. If the answer is
	// late, a second node is asked too.
	Keyed
	// Lasting is for writes that nothing undoes, so that even a late repetition does no harm. If the answer is late, a second
	// node is asked too.
	Lasting
	// ExpensiveLasting is like Lasting, but asks a second node only if the first one fails a health check.
	ExpensiveLasting
)

func (e Effect) writes() bool { return e != ReadOnly && e != QuickRead }

// Call makes a gRPC call outside of frames, for operations that do not belong to a single shard. method is a method of
// a generated client on c. Call only retries if the call had no effect or if a second execution does no harm. It gives
// up after Config.Timeout.
func Call[Q, R any](ctx context.Context, c *Conn, effect Effect, method func(context.Context, Q, ...grpc.CallOption) (R, error), q Q) (R, error) {
	return LongCall(ctx, c, 0, effect, method, q)
}

// LongCall is like Call, for a method that may work or wait for a time. Attempts begin only within Config.Timeout, but may take
// that much longer.
func LongCall[Q, R any](ctx context.Context, c *Conn, wait time.Duration, effect Effect, method func(context.Context, Q, ...grpc.CallOption) (R, error), q Q) (r R, err error) {
	if c == nil {
		return r, fmt.Errorf("%w: a test double has no cluster; use package holdfasttest", ErrUnavailable)
	}
	if effect == Keyed {
		ctx = WithHeader(ctx, "idempotency-key", rand.Text())
	}

	send := func(ctx context.Context) (R, error) { return method(ctx, q) }
	err = c.retry(ctx, wait, effect, func(ctx context.Context) (err error) {
		switch effect {
		case QuickRead, Keyed, Lasting:
			r, err = hedge(ctx, c, effect, awaitDelay, send)
		case ReadOnly, ExpensiveLasting:
			r, err = hedge(ctx, c, effect, c.awaitUnhealthy, send)
		case NotIdempotent, Idempotent: // a late attempt could undo a later write
			r, err = send(ctx)
		}
		return err
	})

	return r, err
}

// WithHeader returns a context whose calls have a header. It replaces earlier values of the header.
func WithHeader(ctx context.Context, name, value string) context.Context {
	md, ok := metadata.FromOutgoingContext(ctx)
	if !ok {
		md = metadata.MD{}
	}
	md.Set(name, value)
	return metadata.NewOutgoingContext(ctx, md)
}

// retry repeats an attempt for as long as its effect allows.
func (c *Conn) retry(ctx context.Context, wait time.Duration, effect Effect, call func(context.Context) error) error {
	attempts, cancel := context.WithTimeout(ctx, c.cfg.Timeout+wait)
	defer cancel()

	ctx = attempts
	if wait > 0 {
		ctx, cancel = context.WithTimeout(attempts, c.cfg.Timeout)
		defer cancel()
	}

	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}

	unsure := false // an earlier attempt may have had an effect
	for pause := 10 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		err, said := unaryError(call(attempts))
		if unsure && effect.writes() && Denied(err) {
			return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
		}

		lost := errors.Is(err, ErrOutcomeUnknown)
		if (!lost && !errors.Is(err, ErrUnavailable)) || (lost && effect == NotIdempotent) {
			return err
		}

		unsure = unsure || lost
		if sleep.For(ctx, pause) == nil {
			_ = c.refresh(ctx) // to try another node if this one is down
			continue
		}

		kind := ErrUnavailable
		if unsure && effect.writes() {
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
		} else if ok && info.Reason == "GONE" {
			kind = ErrGone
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
