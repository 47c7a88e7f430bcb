// Package pages batches small items from many requests into pages, so that they share frames and compress well. A page is the items that
// one command appends to one partition. Package fsm/pages stores the pages.
package pages

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Size limits in bytes, measured by Item.Size.
const (
	// MaxItemBytes is the maximum size of an item, and also of a page.
	MaxItemBytes  = 120 << 10
	maxFrameBytes = 200 << 10
	// maxQueuedBytes is the amount of queued data per partition at which new requests are rejected as backpressure.
	maxQueuedBytes = 4 << 20
)

const (
	maxPagesPerFrame = 64
	// minFrameInterval is the minimum interval between the starts of two frames for a shard. It does not apply after a full frame.
	minFrameInterval = 5 * time.Millisecond
	// appendTimeout bounds an Append call and the commit of a frame. It is longer than a leader election, but short enough for
	// clients to retry.
	appendTimeout = 5 * time.Second
)

var errFull = fmt.Errorf("%w: too much data waits for this partition", fsm.ErrOverloaded)

// Item is one value to append to a partition.
type Item[T any] struct {
	Partition string
	// Size is an upper bound on the bytes that the item adds to the command. It must not exceed MaxItemBytes.
	Size  int
	Value T
}

// Batcher batches items, and keeps at most one frame in flight per shard and fencing token. It runs no goroutines while idle,
// and is safe for concurrent use.
type Batcher[T any] struct {
	node   serve.Node
	encode func(partition string, values []T) fsm.Call
	ctx    context.Context
	stop   context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	queues  map[queueKey]*queue[T]   // only non-empty queues
	byShard map[shardKey][]*queue[T] // in round-robin order; each key in the map has a goroutine in run
}

// A fencing token applies to a whole frame, so items with different tokens share neither pages nor frames. All requests without an
// idempotency key have the zero token.
type (
	queueKey struct {
		partition string
		token     fence.Token
	}
	shardKey struct {
		id    uint32
		token fence.Token
	}
)

// queue holds the pending items of one partition.
type queue[T any] struct {
	key   queueKey
	items []pendingItem[T]
	size  int
}

type pendingItem[T any] struct {
	Item[T]
	requestCtx context.Context // the context of the Append call
	done       chan<- error
}

// New returns a Batcher. encode returns the command that appends the values to a partition as one page. The caller must call Close.
func New[T any](n serve.Node, encode func(partition string, values []T) fsm.Call) *Batcher[T] {
	c := &Batcher[T]{node: n, encode: encode, queues: make(map[queueKey]*queue[T]), byShard: make(map[shardKey][]*queue[T])}
	c.ctx, c.stop = context.WithCancel(context.Background())
	return c
}

// Close fails all pending items, and waits for the goroutines to exit.
func (c *Batcher[T]) Close() {
	c.mu.Lock()
	c.stop()
	c.mu.Unlock()
	c.wg.Wait()
}

// Append returns when all items are committed. After an error, any of them may have been stored. Their commands carry the fencing
// token in ctx.
func (c *Batcher[T]) Append(ctx context.Context, items []Item[T]) error {
	if err := serve.CheckPublicWrite(ctx, c.node); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, appendTimeout)
	defer cancel()

	done := make(chan error, len(items))
	if err := c.enqueue(ctx, items, done); err != nil {
		return err
	}

	for range items {
		select {
		case err := <-done:
			if err != nil {
				return err
			}
		case <-ctx.Done():
			return fmt.Errorf("%w: a shard did not respond in time", fsm.ErrOutcomeUnknown)
		}
	}
	return nil
}

// enqueue adds the items to the queues of their partitions. It adds none if any of those queues is full.
func (c *Batcher[T]) enqueue(ctx context.Context, items []Item[T], done chan<- error) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() != nil {
		return fsm.ErrClosed
	}

	token := fence.From(ctx)
	for _, item := range items {
		if q := c.queues[queueKey{item.Partition, token}]; q != nil && q.size >= maxQueuedBytes {
			return errFull
		}
	}

	for _, item := range items {
		q, err := c.queueOf(queueKey{item.Partition, token})
		if err != nil {
			return err
		}
		q.items = append(q.items, pendingItem[T]{item, ctx, done})
		q.size += item.Size
	}
	return nil
}

// queueOf returns the queue of a partition. If there is none yet, it creates one, adds it to the shard's round-robin list, and starts
// the shard's goroutine if needed.
func (c *Batcher[T]) queueOf(key queueKey) (*queue[T], error) {
	if q := c.queues[key]; q != nil {
		return q, nil
	}

	id, err := serve.ShardAt(c.node, machine.SlotOf([]byte(key.partition)))
	if err != nil {
		return nil, err
	}

	q := &queue[T]{key: key}
	shard := shardKey{id, key.token}
	queues, isRunning := c.byShard[shard]
	c.queues[key] = q
	c.byShard[shard] = append(queues, q)
	if !isRunning {
		c.wg.Go(func() { c.run(shard) })
	}
	return q, nil
}

// run sends frames to a shard, one at a time, until no items are pending for it.
func (c *Batcher[T]) run(shard shardKey) {
	for {
		frame, isFull := c.take(shard)
		if len(frame) == 0 {
			return
		}

		began := time.Now()
		c.send(shard, frame)
		if !isFull {
			_ = sleep.For(c.ctx, minFrameInterval-time.Since(began)) // after Close, the remaining frames fail at once
		}
	}
}

// take returns the pages of the next frame. It serves partitions round-robin, so that a busy one cannot starve the others. If
// nothing is pending, it removes the shard from c.byShard, and the calling goroutine must exit.
func (c *Batcher[T]) take(shard shardKey) (frame [][]pendingItem[T], isFull bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	queues := c.byShard[shard]
	remaining := maxFrameBytes
	for len(queues) > 0 && len(frame) < maxPagesPerFrame && queues[0].items[0].Size <= remaining {
		q := queues[0]
		queues = queues[1:]

		page, size := q.take(min(remaining, MaxItemBytes))
		if remaining -= size; len(page) > 0 {
			frame = append(frame, page)
		}

		if len(q.items) > 0 {
			queues = append(queues, q)
		} else {
			delete(c.queues, q.key)
		}
	}

	c.byShard[shard] = queues
	if len(frame) == 0 {
		delete(c.byShard, shard)
	}
	return frame, len(queues) > 0
}

// take dequeues the first item, and as many more as fit into maxSize. It skips items whose requests were cancelled.
func (q *queue[T]) take(maxSize int) (page []pendingItem[T], size int) {
	for len(q.items) > 0 && (size == 0 || size+q.items[0].Size <= maxSize) {
		item := q.items[0]
		q.items[0] = pendingItem[T]{} // let the garbage collector free the item
		q.items = q.items[1:]
		q.size -= item.Size

		if item.requestCtx.Err() == nil {
			page = append(page, item)
			size += item.Size
		}
	}
	return page, size
}

// send commits the pages as one frame, and reports the result of each page to its items.
func (c *Batcher[T]) send(shard shardKey, frame [][]pendingItem[T]) {
	calls := make([]fsm.Call, len(frame))
	for i, page := range frame {
		values := make([]T, len(page))
		for j, item := range page {
			values[j] = item.Value
		}
		calls[i] = c.encode(page[0].Partition, values)
	}

	ctx, cancel := context.WithTimeout(c.ctx, appendTimeout)
	defer cancel()

	out, err := c.node.Do(fence.With(ctx, shard.token), shard.id, calls)
	err = cmp.Or(err, out.Err())
	for i, page := range frame {
		result := err
		if err == nil {
			result = out.Results[i].Err()
		}
		for _, item := range page {
			item.done <- result
		}
	}
}
