package leaderjob

import (
	"context"
	"sync"
	"time"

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
}

// NewQueue returns a queue that runs until ctx is done. Each call to work has a timeout of serve.RequestTimeout, and is
// retried if it fails. The caller must call Wait.
func NewQueue(ctx context.Context, work func(context.Context, string) (time.Duration, error)) *Queue {
	return &Queue{ctx: ctx, work: work, minBackoff: 10 * time.Millisecond, maxBackoff: time.Second, items: make(map[string]*item)}
}

// Add schedules the key for immediate processing. If the key is being processed, it is processed again afterwards. Add does
// not block.
func (q *Queue) Add(key string) {
	q.mu.Lock()
	defer q.mu.Unlock()

	it := q.items[key]
	if it == nil {
		it = &item{backoff: sleep.Backoff{Min: q.minBackoff, Max: q.maxBackoff}}
		q.items[key] = it
	}

	it.dirty = true
	if it.active || q.ctx.Err() != nil {
		return
	}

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
	for key, ok := q.take(); ok; key, ok = q.take() {
		ctx, cancel := context.WithTimeout(q.ctx, serve.RequestTimeout)
		delay, err := q.work(ctx, key)
		cancel()
		q.finish(key, delay, err)
	}
}

// take returns the next ready key. If ok is false, the worker must exit.
func (q *Queue) take() (key string, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if len(q.ready) == 0 || q.ctx.Err() != nil {
		q.workers--
		return "", false
	}

	key = q.ready[0]
	q.ready = q.ready[1:]
	q.items[key].dirty = false
	return key, true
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

	switch {
	case it.dirty || delay == 0:
		q.ready = append(q.ready, key)
	case delay == NoRequeue || q.ctx.Err() != nil:
		delete(q.items, key)
	default:
		it.active, it.timer = false, time.AfterFunc(delay, func() { q.Add(key) })
	}
}

// Wait blocks until the queue's context is done and all work has returned.
func (q *Queue) Wait() {
	<-q.ctx.Done()
	q.mu.Lock()
	for _, it := range q.items {
		it.stopTimer()
	}
	q.mu.Unlock()
	q.wg.Wait()
}
