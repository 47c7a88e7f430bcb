package sessions

import (
	"context"
	"sync"

	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// sessionLocks is a per-session mutex whose waiters can be canceled. The zero value is ready to use.
type sessionLocks struct {
	mu    sync.Mutex
	locks map[sessions.Key]*sessionLock
}

type sessionLock struct {
	busy     chan struct{} // holds a value while locked
	requests int           // the holder plus all waiters
}

// lock locks the session, or fails when ctx is canceled. The caller must call done to unlock it.
func (t *sessionLocks) lock(ctx context.Context, k sessions.Key) (done func(), err error) {
	t.mu.Lock()
	if t.locks == nil {
		t.locks = make(map[sessions.Key]*sessionLock)
	}

	one := t.locks[k]
	if one == nil {
		one = &sessionLock{busy: make(chan struct{}, 1)}
		t.locks[k] = one
	}

	one.requests++
	t.mu.Unlock()

	leave := func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if one.requests--; one.requests == 0 {
			delete(t.locks, k)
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
