package sessions

import (
	"context"
	"sync"

	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// turns makes requests for the same session wait for each other. The zero value is ready to use.
type turns struct {
	mu    sync.Mutex
	queue map[sessions.Key]*turn
}

type turn struct {
	busy     chan struct{} // has a value while a request is executed
	requests int           // waiting and executed requests
}

// wait waits until it is the caller's turn, or until ctx ends. The caller must call done when its request is finished.
func (t *turns) wait(ctx context.Context, k sessions.Key) (done func(), err error) {
	t.mu.Lock()
	if t.queue == nil {
		t.queue = make(map[sessions.Key]*turn)
	}

	one := t.queue[k]
	if one == nil {
		one = &turn{busy: make(chan struct{}, 1)}
		t.queue[k] = one
	}

	one.requests++
	t.mu.Unlock()

	leave := func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if one.requests--; one.requests == 0 {
			delete(t.queue, k)
		}
	}

	select {
	case one.busy <- struct{}{}:
		return func() { <-one.busy; leave() }, nil
	case <-ctx.Done():
		leave()
		return nil, ctx.Err()
	}
}
