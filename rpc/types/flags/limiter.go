package flags

import (
	"context"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Limits on the expensive requests that a node executes concurrently, in total and per client.
const maxConcurrent, maxConcurrentPerClient = 8, 4

// limiter bounds the concurrency of requests whose time and memory grow with the size of a set. One client cannot take all
// concurrency slots.
type limiter struct {
	all     chan struct{}
	clients [64]chan struct{} // by the hash of a principal's name
}

func newLimiter() *limiter {
	t := &limiter{all: make(chan struct{}, maxConcurrent)}
	for i := range t.clients {
		t.clients[i] = make(chan struct{}, maxConcurrentPerClient)
	}
	return t
}

// limited wraps f so that each call first acquires a concurrency slot. A call that waits too long fails as overloaded.
func limited[Q, R any](t *limiter, f func(context.Context, Q) (*R, error)) func(context.Context, Q) (*R, error) {
	return func(ctx context.Context, req Q) (*R, error) {
		waiting, cancel := context.WithTimeout(ctx, serve.RequestTimeout/2)
		defer cancel()

		own := t.clients[int(routing.Slot(access.From(ctx).Share()))%len(t.clients)]
		for _, taken := range [...]chan struct{}{own, t.all} {
			select {
			case taken <- struct{}{}:
				defer func() { <-taken }()
			case <-waiting.Done():
				return nil, serve.Errorf(serve.Overloaded, "too many expensive requests for flags are in progress: try again")
			}
		}
		return f(ctx, req)
	}
}
