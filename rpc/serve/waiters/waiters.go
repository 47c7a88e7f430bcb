// Package waiters parks long polls on a shard's leader, and wakes only enough of them to take the available work. It uses the terms of task
// queues, but a queue can be any named source of items, and a task any such item.
package waiters

import (
	"container/list"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// leaseGracePeriod is how long woken workers have to lease their tasks, before other workers are woken for the same
	// tasks.
	leaseGracePeriod = 20 * time.Millisecond
	// minPollInterval is the minimum interval between two calls to PollFunc for the same queue and filter.
	minPollInterval = time.Millisecond
	// maxEntries limits the total length of all wait lists. A waiter counts once for each queue that it waits on.
	maxEntries = 200_000
	// maxWaitLists limits the number of wait lists, each of which has a goroutine.
	maxWaitLists = 20_000
)

// Errors of Wait.
var (
	ErrClosed = errors.New("the node no longer accepts long polls")
	ErrFull   = errors.New("too many workers are waiting")
)

// PollFunc is the callback with which a Set polls for work. It returns how many tasks a worker with the given filter could lease
// from queue now. If again is nonzero, the Set polls again after that delay even without a call to Notify, for example
// because a delayed task becomes due.
type PollFunc func(ctx context.Context, queue, filter string) (tasks int, again time.Duration)

// Set holds the long polls that are waiting for tasks in one shard. It is safe for concurrent use.
type Set struct {
	poll    PollFunc
	ctx     context.Context
	cancel  context.CancelFunc
	serving sync.WaitGroup

	mu                   sync.Mutex
	queues               map[string]map[string]*waitList // by queue and filter
	numEntries, numLists int
}

// waitList is the FIFO wait list for one queue and filter. One goroutine serves it.
type waitList struct {
	waiters list.List
	changed sleep.Wakeup
	cancel  context.CancelFunc
}

// waiter is one blocked call of Wait. It is in one wait list for each of its queues.
type waiter struct {
	want  int    // maximum number of tasks that the worker will lease
	queue string // the queue for which the waiter was woken
	woken chan struct{}
}

// New returns an empty Set that calls poll to find out how much work is available. The caller must call Close.
func New(poll PollFunc) *Set {
	r := &Set{poll: poll, queues: make(map[string]map[string]*waitList)}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// Close unblocks all calls to Wait.
func (r *Set) Close() {
	r.mu.Lock()
	r.cancel()
	r.mu.Unlock()
	r.serving.Wait()
}

// Notify signals that the result of PollFunc may have changed for queue. It does not block.
func (r *Set) Notify(queue string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, l := range r.queues[queue] {
		l.changed.Signal()
	}
}

// NotifyAll is like Notify for every queue.
func (r *Set) NotifyAll() {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, lists := range r.queues {
		for _, l := range lists {
			l.changed.Signal()
		}
	}
}

// Wait blocks until one of the queues has a task that matches filter, and returns that queue's name, or "" if ctx is done.
// want is the maximum number of tasks that the worker will lease.
func (r *Set) Wait(ctx context.Context, queues []string, filter string, want int) (string, error) {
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

// join appends w to the wait list for a queue and filter, and starts the list's goroutine if the list is new. leave removes
// w, and stops the goroutine if the list becomes empty.
func (r *Set) join(queue, filter string, w *waiter) (leave func(), err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	l := r.queues[queue][filter]
	switch {
	case r.ctx.Err() != nil:
		return nil, ErrClosed
	case r.numEntries == maxEntries, l == nil && r.numLists == maxWaitLists:
		return nil, ErrFull
	case l == nil:
		ctx, cancel := context.WithCancel(r.ctx)
		l = &waitList{changed: sleep.NewWakeup(), cancel: cancel}
		if r.queues[queue] == nil {
			r.queues[queue] = make(map[string]*waitList)
		}

		r.queues[queue][filter] = l
		r.numLists++
		r.serving.Go(func() { r.serve(ctx, queue, filter, l) })
	}

	r.numEntries++
	elem := l.waiters.PushBack(w)
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()

		r.numEntries--
		if l.waiters.Remove(elem); l.waiters.Len() > 0 {
			return
		}

		l.cancel()
		r.numLists--
		if delete(r.queues[queue], filter); len(r.queues[queue]) == 0 {
			delete(r.queues, queue)
		}
	}, nil
}

// serve polls for tasks on behalf of one wait list and wakes its waiters, until ctx is done.
func (r *Set) serve(ctx context.Context, queue, filter string, l *waitList) {
	for ctx.Err() == nil {
		tasks, again := r.poll(ctx, queue, filter)
		if tasks > 0 {
			r.wake(queue, l, tasks)
			again = leaseGracePeriod
		}

		var due <-chan time.Time
		if again != 0 {
			due = time.After(again)
		}

		_ = sleep.For(ctx, minPollInterval) // the loop ends with ctx
		select {
		case <-l.changed:
		case <-due:
		case <-ctx.Done():
		}
	}
}

// wake wakes waiters in FIFO order until their combined demand covers the given number of tasks.
func (r *Set) wake(queue string, l *waitList, tasks int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for elem := l.waiters.Front(); elem != nil && tasks > 0; elem = elem.Next() {
		if w := elem.Value.(*waiter); w.queue == "" {
			w.queue = queue
			close(w.woken)
			tasks -= w.want
		}
	}
}
