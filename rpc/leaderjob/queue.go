package leaderjob

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// NoRequeue is the delay to return for a key that needs no more work until it is added again.
const NoRequeue time.Duration = -1

// maxWorkers is how many keys a Queue processes concurrently.
const maxWorkers = 128

// Queue is a keyed work queue. It never processes the same key concurrently, and runs no goroutines while idle.
type Queue struct {
	ctx context.Context
	// work processes a key and returns the delay until the key must be processed again, or NoRequeue.
	work func(ctx context.Context, key string) (time.Duration, error)
	wg   sync.WaitGroup
	// clock is nil unless a test skips time.
	clock *timeskip.Clock

	// Failed work is retried with exponential backoff from minBackoff to maxBackoff.
	minBackoff, maxBackoff time.Duration
	onFailure              func(err error, failures int) // may be nil; called with mu held

	mu      sync.Mutex
	items   map[string]*item
	ready   []string
	workers int
}

// item is the state of a key that is ready, being processed, or waiting for its timer.
type item struct {
	active  bool          // the key is in Queue.ready or is being processed
	dirty   bool          // Add was called after the current work began
	backoff sleep.Backoff // for retries of failed work
	timer   *time.Timer
	working *timeskip.Work // see skip.go
}

// NewQueue returns a queue that runs until ctx is done. Each call to work has a timeout of serve.RequestTimeout, and is
// retried if it fails. The caller must call Wait.
func NewQueue(ctx context.Context, work func(context.Context, string) (time.Duration, error)) *Queue {
	q := &Queue{ctx: ctx, work: work, minBackoff: 10 * time.Millisecond, maxBackoff: time.Second, items: make(map[string]*item)}
	if q.clock = timeskip.FromContext(ctx); q.clock != nil {
		context.AfterFunc(ctx, q.clock.OnWake(q.wakeAll))
	}
	return q
}

// Add schedules the key for immediate processing. If the key is being processed, it is processed again afterwards. Add does
// not block.
func (q *Queue) Add(key string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.addLocked(key)
}

func (q *Queue) addLocked(key string) {
	it := q.items[key]
	if it == nil {
		it = &item{backoff: sleep.Backoff{Min: q.minBackoff, Max: q.maxBackoff}}
		q.items[key] = it
	}

	it.dirty = true
	if it.active || q.ctx.Err() != nil {
		return
	}

	// The key is still working if it waits for a short delay.
	previous := it.working
	it.working = q.clock.Begin()
	previous.End()

	it.stopTimer()
	it.active = true
	q.ready = append(q.ready, key)
	if q.workers < maxWorkers {
		q.workers++
		q.wg.Go(q.runWorker)
	}
}

func (it *item) stopTimer() {
	if it.timer != nil {
		it.timer.Stop()
	}
}

// runWorker processes ready keys, and exits when there are none.
func (q *Queue) runWorker() {
	for key, it := q.take(); it != nil; key, it = q.take() {
		ctx, cancel := context.WithTimeout(withWork(q.ctx, it.working), serve.RequestTimeout)
		delay, err := q.work(ctx, key)
		cancel()
		q.finish(key, delay, err)
	}
}

// take returns the next ready key and its item. If the item is nil, the worker must exit.
func (q *Queue) take() (string, *item) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if len(q.ready) == 0 || q.ctx.Err() != nil {
		q.workers--
		return "", nil
	}

	key := q.ready[0]
	q.ready = q.ready[1:]
	it := q.items[key]
	it.dirty = false
	return key, it
}

// finish requeues a key, forgets it or sets its timer, depending on the result of work.
func (q *Queue) finish(key string, delay time.Duration, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()

	it := q.items[key]
	if err == nil {
		it.backoff.Reset()
	} else {
		delay = it.backoff.Next()
		if q.onFailure != nil {
			q.onFailure(err, it.backoff.Count())
		}
	}

	// The next run begins before this one ends, so that a test that waits for the key sees no gap between them.
	previous := it.working
	it.working = q.clock.Begin()
	wasIdle := !previous.End()

	switch {
	case it.dirty || delay == 0:
		q.ready = append(q.ready, key)
	case delay == NoRequeue || q.ctx.Err() != nil:
		it.working.End()
		delete(q.items, key)
	default:
		if wasIdle || delay > shortDelay {
			it.working.End()
		}
		it.active = false
		it.timer = time.AfterFunc(delay, func() { q.Add(key) })
	}
}

// Wait blocks until the queue's context is done and all work has returned.
func (q *Queue) Wait() {
	Idle(q.ctx)
	<-q.ctx.Done()

	// The first call waits for an Add that may still start a worker. The second is for the keys that workers have requeued.
	q.stopItems()
	q.wg.Wait()
	q.stopItems()
}

// stopItems stops the timers of all keys, which no longer count as working.
func (q *Queue) stopItems() {
	q.mu.Lock()
	defer q.mu.Unlock()

	for _, it := range q.items {
		it.stopTimer()
		it.working.End()
	}
}
