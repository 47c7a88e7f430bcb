package queues

import (
	"context"
	"slices"
	"sync"
)

const maxTasksPerLease = 1000 // maximum number of tasks in one lease request

// slots divides a worker's concurrency among its queues. A queue reserves concurrency slots before it requests tasks, so that
// leased tasks start immediately.
//
// A slot is freed when the handler returns, before the outcome is reported. Otherwise the tasks of an unavailable shard would
// occupy all slots. As backpressure, a queue with too many unreported outcomes gets no slots.
type slots struct {
	limit       int  // WorkerOptions.Concurrency
	strictOrder bool // WorkerOptions.StrictOrder
	queues      []*queueSlots

	mu       sync.Mutex
	running  int           // slots held by handlers
	reserved int           // slots held by pending lease requests
	waiting  []*queueSlots // queues blocked in reserve, in the order in which they are served
}

// queueSlots tracks one queue's use of the concurrency slots. Its mutable fields are guarded by slots.mu.
type queueSlots struct {
	s          *slots
	rank       int      // index in slots.queues
	granted    chan int // delivers the result of reserve
	reserved   int      // slots held by this queue's pending lease request
	unreported int      // tasks whose outcome has not been sent to the cluster yet
	active     bool     // the queue probably has tasks, so in strict order later queues wait for it
}

func newSlots(limit, queues int, strict bool) *slots {
	s := &slots{limit: limit, strictOrder: strict}
	for i := range queues {
		s.queues = append(s.queues, &queueSlots{s: s, rank: i, granted: make(chan int, 1), active: true})
	}
	return s
}

// update calls change and then distributes the free slots among the waiting queues.
func (s *slots) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()

	change()
	for {
		free, i := s.limit-s.running-s.reserved, slices.IndexFunc(s.waiting, s.eligible)
		if free <= 0 || i < 0 {
			return
		}
		if !s.strictOrder {
			free = max(free/len(s.waiting), 1)
		}

		q := s.waiting[i]
		s.waiting = slices.Delete(s.waiting, i, i+1)
		q.setReserved(min(free, maxTasksPerLease))
		q.granted <- q.reserved
	}
}

// eligible reports whether q may be granted slots: it is not congested and, in strict order, no earlier queue can use them.
func (s *slots) eligible(q *queueSlots) bool {
	if s.strictOrder && slices.ContainsFunc(s.queues[:q.rank], func(p *queueSlots) bool { return p.active && !p.congested() }) {
		return false
	}
	return !q.congested()
}

// congested reports whether the queue has far more unreported outcomes than it would have with a healthy shard.
func (q *queueSlots) congested() bool { return q.unreported-maxTasksPerLease > q.s.limit }

func (q *queueSlots) setReserved(n int) {
	q.s.reserved += n - q.reserved
	q.reserved = n
}

// reserve blocks until the queue is granted slots and returns how many. If ctx is done, it returns 0 and must not be called again.
func (q *queueSlots) reserve(ctx context.Context) int {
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

// start releases the queue's reservation and takes slots for up to n leased tasks. It returns how many of them got a slot.
func (q *queueSlots) start(n int) (started int) {
	q.s.update(func() {
		q.setReserved(0)
		q.active = n > 0
		started = min(n, q.s.limit-q.s.running)
		q.s.running += started
		q.unreported += n - started
	})
	return started
}

// handlerReturned frees the slot of a task whose handler has returned.
func (q *queueSlots) handlerReturned() {
	q.s.update(func() {
		q.s.running--
		q.unreported++
	})
}

// outcomeReported records that a task's outcome is no longer waiting to be sent to the cluster.
func (q *queueSlots) outcomeReported() { q.s.update(func() { q.unreported-- }) }
