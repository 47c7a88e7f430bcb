// Package watchers notifies the services of a node about catalog changes. Each watcher has its own goroutine, so that a
// large import for one data type cannot delay the revocation of a key.
package watchers

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Set holds the watchers of a node. The zero value is empty. It is safe for concurrent use.
type Set struct {
	mu   sync.Mutex
	next map[*watcher]chan struct{} // per watcher: closed when its next callback (not the one now running) returns
}

type watcher struct {
	wake    sleep.Wakeup
	stopped chan struct{}
}

// Add starts a goroutine in group that calls f on each notification. The watcher runs until ctx is done or stop is called.
// stop waits for a call in progress.
func (s *Set) Add(ctx context.Context, group *sync.WaitGroup, f func()) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	w := &watcher{wake: sleep.NewWakeup(), stopped: make(chan struct{})}
	s.beginCall(w)

	group.Go(func() {
		defer s.remove(w)
		for {
			select {
			case <-ctx.Done():
				return
			case <-w.wake:
			}

			called := s.beginCall(w)
			f()
			close(called)
		}
	})

	return func() {
		cancel()
		<-w.stopped
	}
}

// beginCall returns the channel to close when the callback that starts now has returned, and creates the channel for the next call.
func (s *Set) beginCall(w *watcher) chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.next == nil {
		s.next = make(map[*watcher]chan struct{})
	}

	called := s.next[w]
	s.next[w] = make(chan struct{})
	return called
}

func (s *Set) remove(w *watcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.next[w])
	delete(s.next, w)
	close(w.stopped)
}

// Notify wakes all watchers. It returns one channel per watcher, which is closed when the watcher has finished a call that
// started after this notification, or has stopped.
func (s *Set) Notify() []chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()

	for w := range s.next {
		w.wake.Signal()
	}
	return slices.Collect(maps.Values(s.next))
}

// NotifyAndWait calls Notify and waits until all watchers have processed the notification, or until ctx is done.
func (s *Set) NotifyAndWait(ctx context.Context) error {
	for _, called := range s.Notify() {
		select {
		case <-called:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}
