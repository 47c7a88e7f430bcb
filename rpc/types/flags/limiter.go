package flags

import (
	"context"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Limits on the expensive requests that a node executes concurrently, in total and per client.
const maxConcurrent, maxConcurrentPerClient = 8, 4

// limiter bounds the concurrency of requests whose time and memory grow with the size of a flag set. One client cannot take all
// concurrency slots.
type limiter struct {
	all     chan struct{}     // semaphore shared by all clients
	clients [64]chan struct{} // per-client semaphores, indexed by the hash of the principal's name
}

func newLimiter() *limiter {
	l := &limiter{all: make(chan struct{}, maxConcurrent)}
	for i := range l.clients {
		l.clients[i] = make(chan struct{}, maxConcurrentPerClient)
	}
	return l
}

// withLimit wraps f so that each call first acquires a concurrency slot. A call that waits too long fails as overloaded.
func withLimit[Q, R any](l *limiter, f func(context.Context, Q) (*R, error)) func(context.Context, Q) (*R, error) {
	return func(ctx context.Context, req Q) (*R, error) {
		waitCtx, cancel := context.WithTimeout(ctx, serve.RequestTimeout/2)
		defer cancel()

		clientSem := l.clients[int(routing.Slot(access.From(ctx).AccountName()))%len(l.clients)]
		for _, sem := range [...]chan struct{}{clientSem, l.all} {
			select {
			case sem <- struct{}{}:
				defer func() { <-sem }()
			case <-waitCtx.Done():
				return nil, serve.Errorf(serve.Overloaded, "too many expensive requests for flags are in progress: try again")
			}
		}
		return f(ctx, req)
	}
}
