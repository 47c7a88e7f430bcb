package redis

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxQueriesInFlight is how many queries of one queue are sent at a time. With only one, a read that just misses a query would take two
// round trips.
const maxQueriesInFlight = 2

// readBatcher combines the reads of an account's connections into few queries. Most reads go to a leader on another node, and a message
// costs far more than a lookup. A read only joins a query that has not been sent yet, so it stays linearizable.
type readBatcher struct {
	ctx  context.Context
	node serve.Node
	work *sync.WaitGroup

	mu     sync.Mutex
	queues map[queueID]*readQueue // only those with senders
}

// queueID includes the account, so that one client's large values neither fill the results of another's query nor make it wait.
type queueID struct {
	shard   uint32
	account access.Account
}

// readQueue holds the queries that wait to be sent. It is guarded by readBatcher.mu.
type readQueue struct {
	waiting []*sharedQuery
	senders int
}

// sharedQuery is the reads of several connections. results and err are valid once done is closed.
type sharedQuery struct {
	calls    []fsm.Call
	bytes    int
	deadline time.Time // that of the last read

	done    chan struct{}
	results []fsm.Result
	err     error
}

func newReadBatcher(ctx context.Context, n serve.Node, work *sync.WaitGroup) *readBatcher {
	return &readBatcher{ctx: ctx, node: n, work: work, queues: make(map[queueID]*readQueue)}
}

// query is like serve.Node.Query, for calls that fit into one frame.
func (b *readBatcher) query(id queueID, calls []fsm.Call) ([]fsm.Result, error) {
	q, first := b.join(id, calls)
	<-q.done
	if q.err != nil {
		return nil, q.err
	}
	return q.results[first : first+len(calls)], nil
}

// join adds calls to the last waiting query of a queue, or to a new one. It returns the query, and the position of the calls in it.
func (b *readBatcher) join(id queueID, calls []fsm.Call) (q *sharedQuery, first int) {
	bytes := 0
	for _, c := range calls {
		bytes += len(c.Body) + callOverhead
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	queue := b.queues[id]
	if queue == nil {
		queue = &readQueue{}
		b.queues[id] = queue
	}

	if len(queue.waiting) > 0 {
		q = queue.waiting[len(queue.waiting)-1]
	}
	if q == nil || len(q.calls)+len(calls) > fsm.MaxOps || q.bytes+bytes > fsm.MaxBatchBytes {
		q = &sharedQuery{done: make(chan struct{})}
		queue.waiting = append(queue.waiting, q)

		if queue.senders < maxQueriesInFlight {
			queue.senders++
			b.work.Go(func() { b.send(id) })
		}
	}

	first = len(q.calls)
	q.calls = append(q.calls, calls...)
	q.bytes += bytes
	q.deadline = time.Now().Add(serve.RequestTimeout)
	return q, first
}

// send sends the waiting queries of a queue one after another, until there are none.
func (b *readBatcher) send(id queueID) {
	for q := b.next(id); q != nil; q = b.next(id) {
		ctx, cancel := context.WithDeadline(b.ctx, q.deadline)
		q.results, _, q.err = b.node.Query(ctx, id.shard, q.calls)
		cancel()
		close(q.done)
	}
}

// next removes the oldest waiting query. If there is none, it returns nil, and the calling sender must stop.
func (b *readBatcher) next(id queueID) *sharedQuery {
	b.mu.Lock()
	defer b.mu.Unlock()

	queue := b.queues[id]
	if len(queue.waiting) == 0 {
		queue.senders--
		if queue.senders == 0 {
			delete(b.queues, id)
		}
		return nil
	}

	q := queue.waiting[0]
	queue.waiting[0] = nil
	queue.waiting = queue.waiting[1:]
	return q
}
