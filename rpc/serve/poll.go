package serve

import (
	"context"
	"time"
)

// Extender implements LongPoll for the calls of a server.
type Extender func(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc)

type extenderKey struct{}

// WithExtender returns the context for a call that may become a long poll.
func WithExtender(ctx context.Context, e Extender) context.Context {
	return context.WithValue(ctx, extenderKey{}, e)
}

// LongPoll adds wait to the time that the server allows for a call. The new context still ends when the caller leaves
// or its credential ends. The call no longer counts as work, so the data type must limit the number of its long
// polls, and end them with Env.Draining.
func LongPoll(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := extend(ctx, wait)
	ctx, stop := WhileValid(ctx)
	return ctx, func() {
		stop()
		cancel()
	}
}

// UntilClosed returns a context that also ends when a channel is closed, such as Env.Draining.
func UntilClosed(ctx context.Context, closed <-chan struct{}) (context.Context, context.CancelFunc) {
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
	if e, ok := ctx.Value(extenderKey{}).(Extender); ok {
		return e(ctx, wait)
	}
	return context.WithTimeout(ctx, wait+RequestTimeout)
}
