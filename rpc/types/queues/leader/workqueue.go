package leader

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// done is the delay of a key that needs no more work until it is added again.
	done time.Duration = -1
	// After errors, the delay doubles from minRetry to maxRetry.
	minRetry, maxRetry = 10 * time.Millisecond, time.Second
	maxWorkers         = 128
)

// workQueue calls a function for keys, never twice at a time for the same key. It has no goroutines while it is idle.
type workQueue struct {
	ctx context.Context
	// work returns the delay after which it must be called again.
	work func(ctx context.Context, key string) (time.Duration, error)
	wg   sync.WaitGroup

	mu      sync.Mutex
	items   map[string]*item
	ready   []string
	workers int
}

type item struct {
	active bool // in ready, or being worked on
	added  bool // since the work began
	retry  time.Duration
	timer  *time.Timer
}

func newWorkQueue(ctx context.Context, work func(context.Context, string) (time.Duration, error)) *workQueue {
	return &workQueue{ctx: ctx, work: work, items: make(map[string]*item)}
}

// add ensures that work on the key begins soon. It does not block.
func (q *workQueue) add(key string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	it := q.items[key]
	if it == nil {
		it = &item{}
		q.items[key] = it
	}
	it.added = true
	if it.active || q.ctx.Err() != nil {
		return
	}
	it.stopTimer()
	it.active = true
	q.ready = append(q.ready, key)
	if q.workers < maxWorkers {
		q.workers++
		q.wg.Go(q.drain)
	}
}

func (it *item) stopTimer() {
	if it.timer != nil {
		it.timer.Stop()
	}
}

func (q *workQueue) drain() {
	for key, ok := q.take(); ok; key, ok = q.take() {
		ctx, cancel := context.WithTimeout(q.ctx, serve.RequestTimeout)
		delay, err := q.work(ctx, key)
		cancel()
		q.finish(key, delay, err)
	}
}

// take returns the next key. If there is none, the worker must end.
func (q *workQueue) take() (key string, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.ready) == 0 || q.ctx.Err() != nil {
		q.workers--
		return "", false
	}
	key, q.ready = q.ready[0], q.ready[1:]
	q.items[key].added = false
	return key, true
}

func (q *workQueue) finish(key string, delay time.Duration, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	it := q.items[key]
	if err == nil {
		it.retry = 0
	} else {
		it.retry = min(max(2*it.retry, minRetry), maxRetry)
		delay = it.retry
	}
	switch {
	case it.added || delay == 0:
		q.ready = append(q.ready, key)
	case delay == done || q.ctx.Err() != nil:
		delete(q.items, key)
	default:
		it.active, it.timer = false, time.AfterFunc(delay, func() { q.add(key) })
	}
}

// wait waits for the end of the context and of all work.
func (q *workQueue) wait() {
	<-q.ctx.Done()
	q.mu.Lock()
	for _, it := range q.items {
		it.stopTimer()
	}
	q.mu.Unlock()
	q.wg.Wait()
}
