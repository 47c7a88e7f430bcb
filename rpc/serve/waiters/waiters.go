// Package waiters parks long polls on a shard's leader, and wakes only as many as there is work for. It uses the terms of task
// queues, but a queue can be any named source of items, and a task any such item.
package waiters

import (
	"container/list"
	"context"
	"errors"
	"sync"
	"time"
)

const (
	// grace is how long woken workers have to lease their tasks, before others are woken for them.
	grace = 20 * time.Millisecond
	// pause is the minimum interval between two calls to Look for the same queue and filter.
	pause = time.Millisecond
	// maxPlaces limits the total length of all wait lists. A waiter counts once for each queue that it waits on.
	maxPlaces = 200_000
	maxLines  = 20_000
)

// Errors of Wait.
var (
	ErrClosed = errors.New("the node no longer accepts long polls")
	ErrFull   = errors.New("too many workers are waiting")
)

// Look returns how many tasks a worker with the given filter could lease from queue now. A non-zero again is the delay after
// which that number may grow without a call to Changed.
type Look func(ctx context.Context, queue, filter string) (tasks int, again time.Duration)

// Room holds the waiters of one shard.
type Room struct {
	look    Look
	ctx     context.Context
	cancel  context.CancelFunc
	serving sync.WaitGroup

	mu            sync.Mutex
	queues        map[string]map[string]*line // by queue and filter
	places, lines int
}

// line is the FIFO wait list for one queue and filter. One goroutine serves it.
type line struct {
	waiters list.List
	changed chan struct{}
	end     context.CancelFunc
}

type waiter struct {
	want  int
	queue string // the queue for which the waiter was woken
	woken chan struct{}
}

// New returns an empty room. The caller must call Close.
func New(look Look) *Room {
	r := &Room{look: look, queues: make(map[string]map[string]*line)}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// Close unblocks all calls to Wait.
func (r *Room) Close() {
	r.mu.Lock()
	r.cancel()
	r.mu.Unlock()
	r.serving.Wait()
}

// Changed signals that the result of Look may have changed for queue. It does not block.
func (r *Room) Changed(queue string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, l := range r.queues[queue] {
		select {
		case l.changed <- struct{}{}:
		default:
		}
	}
}

// Wait blocks until one of the queues has a task that matches filter, and returns that queue's name, or "" if ctx is done.
// want is the maximum number of tasks that the worker will lease.
func (r *Room) Wait(ctx context.Context, queues []string, filter string, want int) (string, error) {
	w := &waiter{want: want, woken: make(chan struct{})}
	for _, queue := range queues {
		leave, err := r.join(queue, filter, w)
		if err != nil {
			return "", err
		}
		defer leave()
	}

	select {
	case <-w.woken:
		return w.queue, nil
	case <-ctx.Done():
		return "", nil
	case <-r.ctx.Done():
		return "", ErrClosed
	}
}

func (r *Room) join(queue, filter string, w *waiter) (leave func(), err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	l := r.queues[queue][filter]
	switch {
	case r.ctx.Err() != nil:
		return nil, ErrClosed
	case r.places == maxPlaces, l == nil && r.lines == maxLines:
		return nil, ErrFull
	case l == nil:
		ctx, end := context.WithCancel(r.ctx)
		l = &line{changed: make(chan struct{}, 1), end: end}
		if r.queues[queue] == nil {
			r.queues[queue] = make(map[string]*line)
		}

		r.queues[queue][filter] = l
		r.lines++
		r.serving.Go(func() { r.serve(ctx, queue, filter, l) })
	}

	r.places++
	place := l.waiters.PushBack(w)
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()

		r.places--
		if l.waiters.Remove(place); l.waiters.Len() > 0 {
			return
		}

		l.end()
		r.lines--
		if delete(r.queues[queue], filter); len(r.queues[queue]) == 0 {
			delete(r.queues, queue)
		}
	}, nil
}

func (r *Room) serve(ctx context.Context, queue, filter string, l *line) {
	for ctx.Err() == nil {
		tasks, again := r.look(ctx, queue, filter)
		if tasks > 0 {
			r.wake(queue, l, tasks)
			again = grace
		}

		var due <-chan time.Time
		if again != 0 {
			due = time.After(again)
		}

		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}

		select {
		case <-l.changed:
		case <-due:
		case <-ctx.Done():
		}
	}
}

func (r *Room) wake(queue string, l *line, tasks int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for place := l.waiters.Front(); place != nil && tasks > 0; place = place.Next() {
		if w := place.Value.(*waiter); w.queue == "" {
			w.queue = queue
			close(w.woken)
			tasks -= w.want
		}
	}
}
