// Package linger delays requests briefly so that they can share a batch, as group commit does in a database.
//
// A log entry costs three nodes about as much CPU time as twenty calls, and a quorum check for reads costs as much as a few. Batching
// whatever has queued up behind the previous batch is not enough if that batch completes quickly, or if the load is spread over many
// shards. A Gate therefore holds back the requests of all its queues and releases them together, so that the batches of different
// shards also share network messages and disk syncs.
//
// A fixed delay would slow down clients that wait for one response before they send the next request. The Gate instead estimates how
// many requests to expect, from the peak number that were in progress since it last opened, and opens once most of them have arrived.
// It does not delay anything while there is little concurrency, and it soon stops counting the requests of a stalled queue, so that
// one shard's outage does not slow down the others.
package linger

import (
	"sync"
	"time"
)

const (
	// A Gate waits for at most delayPerRequest for each request that it expects, and never longer than MaxDelay.
	delayPerRequest = 250 * time.Microsecond
	MaxDelay        = 15 * time.Millisecond
	// minConcurrency is the number of requests in progress from which larger batches are worth a delay.
	minConcurrency = 8
	// stallTime is how long a queue may go without completing a request before the Gate stops waiting for its clients.
	stallTime = 100 * time.Millisecond
)

// Gate decides when its queues send their next batches. It is safe for concurrent use, and its zero value is ready to use.
type Gate struct {
	mu       sync.Mutex
	active   int                 // requests that have arrived and not left, except those of stalled queues
	peak     int                 // the highest value of active since the gate last opened
	held     int                 // requests that have arrived since then
	waiting  []*Queue            // the queues of those requests
	busy     map[*Queue]struct{} // the queues with requests in active
	timer    *time.Timer         // calls expire; nil until it is first needed
	isTiming bool                // timer is running
}

// Queue is the connection between a Gate and one queue of requests. It stores no requests itself.
type Queue struct {
	gate *Gate
	wake func()

	// Guarded by gate.mu.
	active     int       // requests that have arrived and not left
	progressAt time.Time // when a request last left, or arrived at the empty queue
	isWaiting  bool      // it is listed in gate.waiting
	isStalled  bool
}

// NewQueue returns a Queue. The gate calls wake when the queue should send everything that it holds. wake must not block.
func (g *Gate) NewQueue(wake func()) *Queue { return &Queue{gate: g, wake: wake} }

// Arrive reports a request that has been added to the queue. The queue is woken within MaxDelay, possibly before Arrive returns, so
// the caller must not hold a lock that a wake function of the gate needs. Each request must eventually be reported to Leave.
func (q *Queue) Arrive() {
	for _, released := range q.gate.admit(q) {
		released.wake()
	}
}

// Leave reports that n requests have completed.
func (q *Queue) Leave(n int) {
	g := q.gate
	g.mu.Lock()
	defer g.mu.Unlock()

	if q.isStalled {
		q.isStalled = false
		g.active += q.active
		g.busy[q] = struct{}{}
	}

	g.active -= n
	q.active -= n
	q.progressAt = time.Now()
	if q.active == 0 {
		delete(g.busy, q)
	}
}

// admit counts a request of q. If that opens the gate, it returns the queues to wake.
func (g *Gate) admit(q *Queue) []*Queue {
	g.mu.Lock()
	defer g.mu.Unlock()

	q.active++
	if q.isStalled {
		return []*Queue{q}
	}

	if q.active == 1 {
		if g.busy == nil {
			g.busy = make(map[*Queue]struct{})
		}
		g.busy[q] = struct{}{}
		q.progressAt = time.Now()
	}

	g.active++
	g.peak = max(g.peak, g.active)
	g.held++
	if !q.isWaiting {
		q.isWaiting = true
		g.waiting = append(g.waiting, q)
	}

	// Waiting for all expected requests would let the slowest client set the pace. With independent arrivals, it would also make each
	// batch larger than the last. This way, the gate opens at least once in seven times the duration of a batch.
	stragglers := 2 + g.peak/8
	if g.peak < minConcurrency || g.held >= g.peak-stragglers {
		return g.open()
	}

	if !g.isTiming {
		g.startTimer()
	}
	return nil
}

// startTimer makes sure that the gate opens even if the expected requests do not arrive. The caller holds mu.
func (g *Gate) startTimer() {
	g.isTiming = true
	delay := min(time.Duration(g.peak)*delayPerRequest, MaxDelay)
	if g.timer == nil {
		g.timer = time.AfterFunc(delay, g.expire)
	} else {
		g.timer.Reset(delay)
	}
}

// expire opens the gate because the expected requests have not arrived in time.
func (g *Gate) expire() {
	g.mu.Lock()
	for q := range g.busy {
		if time.Since(q.progressAt) > stallTime {
			q.isStalled = true
			g.active -= q.active
			delete(g.busy, q)
		}
	}

	queues := g.open()
	g.mu.Unlock()

	for _, q := range queues {
		q.wake()
	}
}

// open starts the next round, and returns the queues to wake. The caller holds mu.
func (g *Gate) open() []*Queue {
	if g.isTiming {
		g.isTiming = false
		g.timer.Stop()
	}

	queues := g.waiting
	for _, q := range queues {
		q.isWaiting = false
	}

	g.peak = g.active
	g.held = 0
	g.waiting = nil
	return queues
}
