package queues

import (
	"context"
	"slices"
	"sync"
)

const maxLease = 1000 // tasks in one request

// slots divides a worker's concurrency among its queues. A queue reserves slots before it asks for tasks, so that leased
// tasks start at once.
//
// A slot is free again when the handler returns, before the outcome is reported. Otherwise the tasks of an unavailable
// shard would occupy all slots. To bound these tasks, a queue with too many of them gets no slots.
type slots struct {
	limit  int
	strict bool
	queues []*share

	mu       sync.Mutex
	running  int
	reserved int
	waiting  []*share // in the order of their turns
}

// share is one queue's use of the slots. Its counters are guarded by slots.mu.
type share struct {
	s          *slots
	rank       int
	granted    chan int
	reserved   int
	unreported int
	active     bool // the queue probably has tasks, so in strict order later queues wait for it
}

func newSlots(limit, queues int, strict bool) *slots {
	s := &slots{limit: limit, strict: strict}
	for i := range queues {
		s.queues = append(s.queues, &share{s: s, rank: i, granted: make(chan int, 1), active: true})
	}
	return s
}

// update makes a change, and then divides the free slots among the waiting queues.
func (s *slots) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()

	change()
	for {
		free, i := s.limit-s.running-s.reserved, slices.IndexFunc(s.waiting, s.eligible)
		if free <= 0 || i < 0 {
			return
		}
		if !s.strict {
			free = max(free/len(s.waiting), 1)
		}

		q := s.waiting[i]
		s.waiting = slices.Delete(s.waiting, i, i+1)
		q.setReserved(min(free, maxLease))
		q.granted <- q.reserved
	}
}

func (s *slots) eligible(q *share) bool {
	if s.strict && slices.ContainsFunc(s.queues[:q.rank], func(p *share) bool { return p.active && !p.congested() }) {
		return false
	}
	return !q.congested()
}

// congested reports whether far more outcomes are unreported than a healthy shard leaves.
func (q *share) congested() bool { return q.unreported-maxLease > q.s.limit }

func (q *share) setReserved(n int) {
	q.s.reserved += n - q.reserved
	q.reserved = n
}

// reserve waits for the queue's turn and returns the number of its slots. If ctx ends, it returns 0 and must not be called
// again.
func (q *share) reserve(ctx context.Context) int {
	q.s.update(func() {
		q.active = true
		q.s.waiting = append(q.s.waiting, q)
	})

	select {
	case n := <-q.granted:
		return n
	case <-ctx.Done():
		return 0
	}
}

// start ends the reservation, and takes slots for as many of n tasks as possible.
func (q *share) start(n int) (started int) {
	q.s.update(func() {
		q.setReserved(0)
		q.active = n > 0
		started = min(n, q.s.limit-q.s.running)
		q.s.running += started
		q.unreported += n - started
	})
	return started
}

// handled frees the slot of a task.
func (q *share) handled() {
	q.s.update(func() {
		q.s.running--
		q.unreported++
	})
}

// reported records that the worker is done with a task.
func (q *share) reported() { q.s.update(func() { q.unreported-- }) }
