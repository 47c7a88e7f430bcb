// Package watchers tells the services of a node about changes of the catalog. Each watcher has a goroutine of its own, so
// that a large import for one data type cannot delay the revocation of a key.
package watchers

import (
	"context"
	"maps"
	"slices"
	"sync"
)

// Set has the watchers of a node. The zero value is empty. It is safe for concurrent use.
type Set struct {
	mu   sync.Mutex
	next map[*watcher]chan struct{} // closed after the next call of the watcher that has not begun yet
}

type watcher struct {
	news  chan struct{}
	ended chan struct{}
}

// Add starts a watcher in a group of goroutines. It ends with ctx or stop, which waits for a call in progress.
func (all *Set) Add(ctx context.Context, group *sync.WaitGroup, f func()) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	w := &watcher{news: make(chan struct{}, 1), ended: make(chan struct{})}
	all.beginCall(w)

	group.Go(func() {
		defer all.remove(w)
		for {
			select {
			case <-ctx.Done():
				return
			case <-w.news:
			}

			called := all.beginCall(w)
			f()
			close(called)
		}
	})

	return func() {
		cancel()
		<-w.ended
	}
}

// beginCall returns the channel for the call that begins now, and creates the channel for the next call.
func (all *Set) beginCall(w *watcher) chan struct{} {
	all.mu.Lock()
	defer all.mu.Unlock()

	if all.next == nil {
		all.next = make(map[*watcher]chan struct{})
	}

	called := all.next[w]
	all.next[w] = make(chan struct{})
	return called
}

func (all *Set) remove(w *watcher) {
	all.mu.Lock()
	defer all.mu.Unlock()
	close(all.next[w])
	delete(all.next, w)
	close(w.ended)
}

// Notify wakes all watchers. It returns channels that are closed when they have seen the catalog as it is now.
func (all *Set) Notify() []chan struct{} {
	all.mu.Lock()
	defer all.mu.Unlock()

	for w := range all.next {
		select {
		case w.news <- struct{}{}:
		default:
		}
	}
	return slices.Collect(maps.Values(all.next))
}

// NotifyAndWait returns when all watchers have seen the catalog as it is now, or when ctx ends.
func (all *Set) NotifyAndWait(ctx context.Context) error {
	for _, called := range all.Notify() {
		select {
		case <-called:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}
