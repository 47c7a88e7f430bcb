package rpc

import (
	"context"
	"net"
	"net/http"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// callTimeout is the maximum duration of a call, because a call to a group without a majority would never end. It is
// slightly longer than the deadline of commands, so that their outcome is known by then.
const callTimeout = serve.RequestTimeout + 2*time.Second

func bounded(caller context.Context, q any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	ctx, cancel := context.WithTimeout(caller, callTimeout)
	defer cancel()

	return handle(serve.WithExtender(ctx, func(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
		var addr net.Addr
		if p, ok := peer.FromContext(caller); ok {
			addr = p.Addr
		}
		return longPoll(ctx, caller, addr, wait)
	}), q)
}

// boundedHTTP is like bounded, for HTTP.
func boundedHTTP(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), callTimeout)
		defer cancel()

		ctx = serve.WithExtender(ctx, func(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
			control := http.NewResponseController(w)
			end := time.Now().Add(wait + time.Minute)
			_, _ = control.SetReadDeadline(end), control.SetWriteDeadline(end) // an error means that there is no deadline
			addr, _ := ctx.Value(remoteKey{}).(net.Addr)
			return longPoll(ctx, r.Context(), addr, wait)
		})

		h.ServeHTTP(w, r.WithContext(ctx))
	})
}

// longPoll returns a context with the values of ctx that ends with caller, or callTimeout after wait. Until it is
// cancelled, the request does not keep the connection from addr busy.
func longPoll(ctx, caller context.Context, addr net.Addr, wait time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), wait+callTimeout)
	stop := context.AfterFunc(caller, cancel)
	remote, _ := addr.(remoteAddr)
	remote.connection.end()

	resume := budget.From(ctx).Idle()
	return ctx, sync.OnceFunc(func() {
		stop()
		cancel()
		resume()
		remote.connection.resume()
	})
}
