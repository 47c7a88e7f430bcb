package linger

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// batcher is a queue whose batches complete after a fixed latency. Any number of them can be in progress.
type batcher struct {
	queue   *Queue
	latency time.Duration

	mu      sync.Mutex
	waiting []chan struct{}
	batches int
}

func newBatcher(g *Gate, latency time.Duration) *batcher {
	b := &batcher{latency: latency}
	b.queue = g.NewQueue(b.send)
	return b
}

func (b *batcher) send() {
	b.mu.Lock()
	defer b.mu.Unlock()

	batch := b.waiting
	b.waiting = nil
	if len(batch) == 0 {
		return
	}

	b.batches++
	time.AfterFunc(b.latency, func() {
		b.queue.Leave(len(batch))
		for _, done := range batch {
			close(done)
		}
	})
}

// call makes one request and returns how long the gate has delayed it.
func (b *batcher) call() time.Duration {
	begin := time.Now()
	done := make(chan struct{})

	b.mu.Lock()
	b.waiting = append(b.waiting, done)
	b.mu.Unlock()

	b.queue.Arrive()
	<-done
	return time.Since(begin) - b.latency
}

// callAtRate starts a request after each interval, without waiting for earlier ones. It returns their delays.
func callAtRate(requests int, interval time.Duration, batchers ...*batcher) []time.Duration {
	delays := make([]time.Duration, requests)
	var calls sync.WaitGroup
	for i := range requests {
		calls.Go(func() { delays[i] = batchers[i%len(batchers)].call() })
		time.Sleep(interval)
	}
	calls.Wait()
	return delays
}

func TestLightLoadIsNotDelayed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBatcher(new(Gate), 2*time.Millisecond)
		if longest := slices.Max(callAtRate(1000, time.Millisecond, b)); longest != 0 {
			t.Errorf("a request was delayed by %v", longest)
		}
	})
}

func TestHeavyLoadFormsLargeBatchesInAllQueues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Gate
		queues := []*batcher{newBatcher(&g, time.Millisecond), newBatcher(&g, time.Millisecond)}

		// Twenty requests arrive while a batch is in progress, ten for each queue.
		const requests = 10_000
		delays := callAtRate(requests, 50*time.Microsecond, queues...)

		// The last batch waits in vain for more requests.
		if longest := slices.Max(delays[:requests*9/10]); longest > 7*time.Millisecond {
			t.Errorf("a request was delayed by %v, want at most seven times the latency of a batch", longest)
		}

		for i, b := range queues {
			if size := requests / len(queues) / b.batches; size < 30 {
				t.Errorf("queue %d has batches of %d requests, want at least 30", i, size)
			}
		}
	})
}

// If all clients wait for the gate, no more requests can arrive, so the gate must not wait for its timer.
func TestClientsThatWaitForTheirResponsesMissAtMostOneBatch(t *testing.T) {
	for _, concurrency := range []int{8, 16, 256} {
		synctest.Test(t, func(t *testing.T) {
			const latency = time.Millisecond
			b := newBatcher(new(Gate), latency)
			end := time.Now().Add(50 * latency)

			var clients sync.WaitGroup
			for range concurrency {
				clients.Go(func() {
					for time.Now().Before(end) {
						isLast := time.Until(end) <= 2*latency // the other clients may not come back
						if delay := b.call(); delay > latency && !isLast {
							t.Errorf("one of %d clients was delayed by %v", concurrency, delay)
							return
						}
					}
				})
			}
			clients.Wait()
		})
	}
}

func TestStalledQueueDelaysOthersOnlyBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Gate
		woken := 0
		stalled := g.NewQueue(func() { woken++ })
		for range 10_000 {
			stalled.Arrive()
		}

		b := newBatcher(&g, time.Millisecond)
		for begin := time.Now(); time.Since(begin) < stallTime+MaxDelay; {
			if delay := b.call(); delay > MaxDelay {
				t.Errorf("a request was delayed by %v, want at most %v", delay, MaxDelay)
			}
		}

		before := woken
		stalled.Arrive()
		if delay := b.call(); delay != 0 || woken != before+1 {
			t.Errorf("during the stall, a request was delayed by %v, and the stalled queue was woken %d times", delay, woken-before)
		}

		stalled.Leave(1)
		stalled.Leave(10_000)
		if delay := b.call(); delay != 0 || g.active != 0 || len(g.busy) != 0 {
			t.Errorf("after the stall, a request was delayed by %v, and the gate counts %d requests in %d queues", delay, g.active, len(g.busy))
		}
	})
}
