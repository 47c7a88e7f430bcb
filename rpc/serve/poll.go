package serve

import (
	"context"
	"time"
)

// DeadlineExtender extends a request's deadline by wait. A server provides one to implement LongPoll.
type DeadlineExtender func(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc)

type extenderKey struct{}

// WithDeadlineExtender returns a context in which LongPoll uses e.
func WithDeadlineExtender(ctx context.Context, e DeadlineExtender) context.Context {
	return context.WithValue(ctx, extenderKey{}, e)
}

// LongPoll extends the server's deadline for a request by wait. The returned context is still canceled when the client
// disconnects or its credential becomes invalid. The request counts as idle while it waits, for its connection and for the memory
// budget, so the data type must limit the number of concurrent long polls itself, and make them return when Env.Draining is closed.
func LongPoll(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := extend(ctx, wait)
	ctx, stop := CancelOnRevocation(ctx)
	return ctx, func() {
		stop()
		cancel()
	}
}

// CancelOnClose returns a context that is also canceled when a channel, such as Env.Draining, is closed. The caller must
// call the cancel function, which stops the goroutine that watches the channel.
func CancelOnClose(ctx context.Context, closed <-chan struct{}) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		select {
		case <-closed:
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}

func extend(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
	if e, ok := ctx.Value(extenderKey{}).(DeadlineExtender); ok {
		return e(ctx, wait)
	}
	return context.WithTimeout(ctx, wait+RequestTimeout)
}
