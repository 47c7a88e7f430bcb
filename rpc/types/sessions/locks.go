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
	busy chan struct{} // holds a value while locked
	refs int           // the holder plus all waiters
}

// lock locks the session, or fails when ctx is canceled. The caller must call unlock to release it.
func (l *sessionLocks) lock(ctx context.Context, k sessions.Key) (unlock func(), err error) {
	l.mu.Lock()
	if l.locks == nil {
		l.locks = make(map[sessions.Key]*sessionLock)
	}

	entry := l.locks[k]
	if entry == nil {
		entry = &sessionLock{busy: make(chan struct{}, 1)}
		l.locks[k] = entry
	}

	entry.refs++
	l.mu.Unlock()

	release := func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if entry.refs--; entry.refs == 0 {
			delete(l.locks, k)
		}
	}

	select {
	case entry.busy <- struct{}{}:
		return func() { <-entry.busy; release() }, nil
	case <-ctx.Done():
		release()
		return nil, ctx.Err()
	}
}
