package rpc

import (
	"context"
	"net/http"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// callTimeout is the maximum duration of a call. Without it, a call to a Raft group that has lost its quorum would never return.
// It is slightly longer than the command deadline, so that a command's outcome is known by then.
const callTimeout = serve.RequestTimeout + 2*time.Second

// timeoutUnary is an interceptor that applies callTimeout. An operation can extend the deadline for a long poll; see
// serve.WithDeadlineExtender.
func timeoutUnary(parent context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	ctx, cancel := context.WithTimeout(parent, callTimeout)
	defer cancel()

	return handle(serve.WithDeadlineExtender(ctx, func(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
		return longPoll(ctx, parent, wait)
	}), req)
}

// timeoutHTTP is like timeoutUnary, for HTTP.
func timeoutHTTP(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), callTimeout)
		defer cancel()

		ctx = serve.WithDeadlineExtender(ctx, func(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
			control := http.NewResponseController(w)
			end := time.Now().Add(wait + time.Minute)
			_ = control.SetReadDeadline(end) // fails only if deadlines are unsupported
			_ = control.SetWriteDeadline(end)

			return longPoll(ctx, r.Context(), wait)
		})

		h.ServeHTTP(w, r.WithContext(ctx))
	})
}

// longPoll returns a context for a long poll. It has the values of ctx, and is done when parent is done or after wait plus
// callTimeout. Until the returned function is called, the request counts as idle, both for its connection and for the
// budget.
func longPoll(ctx, parent context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), wait+callTimeout)
	stop := context.AfterFunc(parent, cancel)

	c := connectionOf(parent)
	c.endRequest()

	resume := budget.FromContext(ctx).MarkIdle()
	return ctx, sync.OnceFunc(func() {
		stop()
		cancel()
		resume()
		c.resumeRequest()
	})
}
