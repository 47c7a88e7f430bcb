package conn

import (
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// windowSize is the number of frames per client whose results a shard keeps. It equals fsm.MaxWindow.
	windowSize = 16

	// While a frame is in flight, another may follow it if at least largeFrame operations are waiting, up to a total of
	// maxInflightFrames. Fewer and larger frames cost the shard less, but add latency. Both conditions are waived when a response is
	// overdue.
	maxInflightFrames = 6
	largeFrame        = 32

	// overdueDelay, multiplied by the number of unacknowledged frames, is how long the next frame waits for the response to
	// the previous one. It bounds head-of-line blocking by an operation that has to wait for another shard.
	overdueDelay = 250 * time.Millisecond

	// minLoneFrames is the number of consecutive frames with a single operation after which a batcher expects no concurrent callers.
	minLoneFrames = 4

	// maxWaitingOps is the capacity of a batcher's queue.
	maxWaitingOps = 1 << 16

	maxOps          = 512              // operations per frame
	maxFrameBytes   = 192 << 10        // total request size per frame; keeps the resulting commands below the shard's limit of 256 KiB
	maxRequestBytes = sizes.MaxRequest // size of one request; a request above maxFrameBytes gets a frame of its own
	opOverheadBytes = 16               // allowance for the encoding of an operation, apart from its request and traceparent
)

// batcher queues the operations for one shard and packs them into frames. Commands and queries have separate batchers.
//
// An idle batcher sends an operation immediately. Operations that arrive while a frame is in flight accumulate and share the
// next frame, much as in Nagle's algorithm, so frames grow with the load.
type batcher struct {
	conn  *Conn
	shard uint32
	query bool         // whether the operations are queries rather than commands
	wake  sleep.Wakeup // wakes run

	clock atomic.Pointer[shardClock] // from the latest relayed frame of commands; may be nil

	mu              sync.Mutex
	waiting         []*operation        // not yet in a frame, oldest first
	inflight        map[uint64]struct{} // sequence numbers of the frames that have not completed
	seq             uint64              // sequence number of the newest frame
	loneFrames      int                 // number of consecutive frames that had a single operation
	avgFrameLatency time.Duration       // moving average of the time from packing a frame to its completion
	overdueTimer    *time.Timer         // calls markOverdue; restarted for each new frame
	overdue         bool                // the response to the newest frame is overdue, so the next frame need not wait for it
	wakePending     bool                // run has been signaled but has not yet taken mu
	closed          bool
}

// batcherFor returns the batcher for a shard's commands or queries, starting it on first use.
func (c *Conn) batcherFor(shard uint32, query bool) (*batcher, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return nil, ErrClosed
	}

	key := batcherKey{shard, query}
	b := c.batchers[key]
	if b == nil {
		b = &batcher{conn: c, shard: shard, query: query, inflight: make(map[uint64]struct{}), wake: sleep.NewWakeup()}
		c.goroutines.Go(b.run)
		c.batchers[key] = b
	}
	return b, nil
}

// enqueue adds an operation to the queue. It returns ErrExhausted if the queue is full.
func (b *batcher) enqueue(o *operation) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.closed {
		return ErrClosed
	}
	if len(b.waiting) >= maxWaitingOps {
		return fmt.Errorf("%w: %d operations are waiting for one shard", ErrExhausted, maxWaitingOps)
	}

	b.waiting = append(b.waiting, o)

	// Without concurrent callers there is nothing to batch, so skip the hand-off to run.
	if b.loneFrames >= minLoneFrames && len(b.waiting) == 1 && len(b.inflight) == 0 {
		b.sendFrames()
		return nil
	}

	b.signal()
	return nil
}

// signal wakes run if a frame can be sent. The caller must hold b.mu.
func (b *batcher) signal() {
	if b.closed || b.wakePending || !b.canSend() {
		return
	}

	b.wakePending = true
	b.wake.Signal()
}

// run sends frames whenever it is signaled, until the Conn is closed.
func (b *batcher) run() {
	for {
		select {
		case <-b.conn.ctx.Done():
			return
		case <-b.wake:
		}

		// Yield, so that callers that are already runnable can add their operations to this frame.
		runtime.Gosched()

		b.mu.Lock()
		b.wakePending = false
		if !b.closed {
			b.sendFrames()
		}
		b.mu.Unlock()
	}
}

// sendFrames packs and sends frames for as long as canSend allows. The caller must hold b.mu.
func (b *batcher) sendFrames() {
	for b.canSend() {
		f := b.pack()
		if f == nil {
			return
		}
		f.attempt()
	}
}

// canSend reports whether a new frame may be sent now. The caller must hold b.mu.
func (b *batcher) canSend() bool {
	switch {
	case len(b.waiting) == 0:
		return false
	case len(b.inflight) == 0:
		return true
	}

	// Every unacknowledged frame occupies one place in the client window on the shard. Pipelined frames may use only half of the
	// window, which leaves the rest for frames that overtake an overdue one.
	unacked := b.seq - b.ackUpTo()
	canPipeline := len(b.inflight) < maxInflightFrames && len(b.waiting) >= largeFrame && unacked < windowSize/2
	canOvertake := b.overdue && unacked < windowSize-1
	return canPipeline || canOvertake
}

// ackUpTo returns the highest sequence number up to which all frames have completed. The client never resends those frames, so
// the shard may discard their results. The caller must hold b.mu.
func (b *batcher) ackUpTo() uint64 {
	acked := b.seq
	for seq := range b.inflight {
		acked = min(acked, seq-1)
	}
	return acked
}

// pack moves operations from the queue into a new frame with the next sequence number. It returns nil if no operation is left
// to send. The caller must hold b.mu.
func (b *batcher) pack() *frame {
	now := time.Now()
	ops := b.dequeue(now)
	if len(ops) == 0 {
		return nil
	}

	b.loneFrames++
	if len(ops) > 1 {
		b.loneFrames = 0
	}

	b.seq++
	b.inflight[b.seq] = struct{}{}
	b.restartOverdueTimer()

	timeout := b.conn.cfg.Timeout
	deadline := latestDeadline(ops, now.Add(timeout))
	req := b.newRequest(ops, deadline.Sub(now))

	f := &frame{batcher: b, seq: b.seq, ops: ops, request: req, packedAt: now, retryDeadline: deadline}
	f.timeoutTimer = time.AfterFunc(timeout, f.giveUp)
	return f
}

// dequeue removes up to one frame's worth of operations from the queue and assigns them to frame b.seq+1. On the way it drops
// operations that were abandoned and fails those that would miss their deadline. The caller must hold b.mu.
func (b *batcher) dequeue(now time.Time) []*operation {
	var ops []*operation
	size := 0
	taken := 0
	for ; taken < len(b.waiting) && len(ops) < maxOps; taken++ {
		o := b.waiting[taken]
		if b.willMissDeadline(o, now) {
			o.finish(nil, fmt.Errorf("%w: too many operations are waiting for the shard", ErrUnavailable))
			continue
		}

		size += len(o.request) + len(o.traceparent) + opOverheadBytes
		if size > maxFrameBytes && len(ops) > 0 {
			break
		}

		if o.assign(b.seq+1, len(ops)) {
			ops = append(ops, o)
		}
	}

	left := copy(b.waiting, b.waiting[taken:])
	clear(b.waiting[left:])
	b.waiting = b.waiting[:left]
	return ops
}

// willMissDeadline reports whether an operation will probably reach its deadline before its response arrives. Dropping such
// operations is client-side load shedding: without it, an overloaded shard would mostly work for callers that have given up.
// The estimate is the average frame latency plus a margin that grows with the time spent in the queue. An operation that has
// barely waited is always sent. The caller must hold b.mu.
func (b *batcher) willMissDeadline(o *operation, now time.Time) bool {
	if o.deadline.IsZero() {
		return false
	}

	waited := now.Sub(o.startedAt)
	needed := b.avgFrameLatency + min(waited, b.avgFrameLatency)
	return waited > b.avgFrameLatency/4 && o.deadline.Sub(now) < needed
}

// latestDeadline returns the latest deadline among ops, capped at limit. An operation without a deadline counts as limit.
func latestDeadline(ops []*operation, limit time.Time) time.Time {
	var latest time.Time
	for _, o := range ops {
		if o.deadline.IsZero() || o.deadline.After(limit) {
			return limit
		}
		if o.deadline.After(latest) {
			latest = o.deadline
		}
	}
	return latest
}

// newRequest builds the request for frame b.seq. The caller must hold b.mu.
func (b *batcher) newRequest(ops []*operation, timeout time.Duration) *pb.FrameRequest {
	req := &pb.FrameRequest{
		Client:    b.conn.id[:],
		Shard:     b.shard,
		Query:     b.query,
		TimeoutMs: uint32(max(timeout.Milliseconds(), 1)), // zero would select the server's default
		Ops:       make([]*pb.Op, len(ops)),
	}

	// Only commands are deduplicated, so only they send their sequence number.
	if !b.query {
		req.Seq = b.seq
		req.AckUpTo = min(b.ackUpTo(), b.seq-1)
	}

	backing := make([]pb.Op, len(ops)) // one allocation for all operations
	for i, o := range ops {
		backing[i].Type = o.op.Type
		backing[i].Method = o.op.Number
		backing[i].Request = o.request
		backing[i].Traceparent = o.traceparent
		req.Ops[i] = &backing[i]
	}
	return req
}

// restartOverdueTimer starts the wait for the response to the newest frame. The caller must hold b.mu.
func (b *batcher) restartOverdueTimer() {
	b.overdue = false

	delay := overdueDelay * time.Duration(b.seq-b.ackUpTo())
	if b.overdueTimer == nil {
		b.overdueTimer = time.AfterFunc(delay, b.markOverdue)
	} else {
		b.overdueTimer.Reset(delay)
	}
}

// markOverdue allows the next frame to be sent without waiting for the response to the newest one.
func (b *batcher) markOverdue() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.overdue = true
	b.signal()
}

// close fails the queued operations with ErrClosed. Frames in flight fail when their streams are closed.
func (b *batcher) close() {
	b.mu.Lock()
	b.closed = true
	if b.overdueTimer != nil {
		b.overdueTimer.Stop()
	}
	waiting := b.waiting
	b.waiting = nil
	b.mu.Unlock()

	for _, o := range waiting {
		o.finish(nil, ErrClosed)
	}
}
