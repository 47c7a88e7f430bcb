package flags

import (
	"context"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Limits on the expensive calls that a node executes at a time.
const maxTurns, maxTurnsOfCaller = 8, 4

// turns limits the calls whose time and memory grow with the size of a set. One caller cannot take all turns.
type turns struct {
	all     chan struct{}
	callers [64]chan struct{} // by the hash of a principal's name
}

func newTurns() *turns {
	t := &turns{all: make(chan struct{}, maxTurns)}
	for i := range t.callers {
		t.callers[i] = make(chan struct{}, maxTurnsOfCaller)
	}
	return t
}

// inTurn returns a function that waits for a turn and then calls f.
func inTurn[Q, R any](t *turns, f func(context.Context, Q) (*R, error)) func(context.Context, Q) (*R, error) {
	return func(ctx context.Context, q Q) (*R, error) {
		waiting, cancel := context.WithTimeout(ctx, serve.RequestTimeout/2)
		defer cancel()

		own := t.callers[int(routing.Slot(access.From(ctx).Share()))%len(t.callers)]
		for _, taken := range [...]chan struct{}{own, t.all} {
			select {
			case taken <- struct{}{}:
				defer func() { <-taken }()
			case <-waiting.Done():
				return nil, serve.Errorf(serve.Overloaded, "too many expensive requests for flags are in progress: try again")
			}
		}
		return f(ctx, q)
	}
}
