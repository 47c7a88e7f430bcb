package conn

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// batcher is the queue of operations for one shard. It packs them into frames. Commands and queries have separate lanes.
type batcher struct {
	conn  *Conn
	shard uint32
	query bool

	mu              sync.Mutex
	waiting         []*operation
	inflight        map[uint64]struct{} // the numbers of unanswered frames
	seq             uint64              // the number of the newest frame
	avgFrameLatency time.Duration       // moving average of the time from packing a frame to its answer
	closed          bool
	wakePending     bool // run was woken and has not started yet
	wake            chan struct{}
	overdueTimer    *time.Timer // calls hurry; started with the newest frame
	overdue         bool        // the answer to the newest frame is late, so the next frame does not wait for it
}

// canSend reports whether the lane may send a frame now. While an earlier frame is unanswered, only a large frame may
// follow. Other operations wait for the answer and then share a frame, because every frame costs the shard work.
func (l *batcher) canSend() bool {
	switch {
	case len(l.waiting) == 0:
		return false
	case len(l.inflight) == 0:
		return true
	}

	unacked := l.seq - l.ackUpTo()
	large := len(l.inflight) < maxInflightFrames && len(l.waiting) >= largeFrame && unacked < windowSize/2
	return (l.overdue && unacked < windowSize-1) || large
}

func (l *batcher) run() {
	for {
		select {
		case <-l.conn.ctx.Done():
			return
		case <-l.wake:
		}

		runtime.Gosched()
		l.mu.Lock()
		l.wakePending = false
		if !l.closed {
			l.sendFrames()
		}
		l.mu.Unlock()
	}
}

// operation is one call of the SDK.
type operation struct {
	op          Op
	request     []byte
	traceparent string        // traceparent, if the call is sampled
	done        chan struct{} // capacity 1; receives a value when result and err are set
	result      *pb.OpResult
	err         error
	startedAt   time.Time // start of the call, if the caller has a deadline
	deadline    time.Time // the caller's deadline; zero if there is none

	mu          sync.Mutex
	abandoned   bool   // the caller no longer waits
	sent        bool   // the operation is in a frame
	seq         uint64 // number of the frame
	position    int    // position in the frame
	index       uint64 // log entry of the answer
	shardTimeMs int64  // shard time of the answer

	forwarded *pb.Forwarded // set with index, if another shard answered
}

const (
	// maxInflightFrames is the maximum number of unanswered frames in a lane. All but the first must have at least largeFrame
	// operations. Frames that are sent because an answer is late are not limited by these numbers. Fewer and larger
	// frames cost the shard less, but make operations wait longer.
	maxInflightFrames = 6
	largeFrame        = 32
	// overdueDelay is how long the next frame waits for the answer to the previous one, so that an operation that waits
	// for another shard does not block all others. The time is multiplied by the number of frames in the window.
	overdueDelay = 250 * time.Millisecond
	// maxWaitingOps is the maximum number of waiting operations in a lane.
	maxWaitingOps   = 1 << 16
	maxOps          = 512
	maxFrameBytes   = 192 << 10 // size of all requests in a frame; the commands that a shard makes of them then stay below 256 KiB
	maxRequestBytes = 240 << 10 // size of one request; above maxFrameBytes, it has a frame to itself
	windowSize      = 16        // number of frames whose results a shard keeps for a client; half of it is reserved for late answers
)

func (c *Conn) batcherFor(shard uint32, query bool) (*batcher, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return nil, ErrClosed
	}

	key := batcherKey{shard, query}
	l := c.batchers[key]
	if l == nil {
		l = &batcher{conn: c, shard: shard, query: query, inflight: make(map[uint64]struct{}), wake: make(chan struct{}, 1)}
		c.goroutines.Go(l.run)
		c.batchers[key] = l
	}
	return l, nil
}

// Execute executes an operation on a given shard, exactly once, and returns the encoded response. If the error is an
// ErrOutcomeUnknown, the operation may or may not have been executed.
func (c *Conn) Execute(ctx context.Context, shard uint32, op Op, q proto.Message) (Result, error) {
	if c.cfg.Tracer != nil {
		return c.executeTraced(ctx, shard, op, q)
	}
	return c.execute(ctx, shard, op, q, "")
}

// execute repeats a query for which there was no room in the answer to its frame. Each frame answers at least one.
func (c *Conn) execute(ctx context.Context, shard uint32, op Op, q proto.Message, traceparent string) (Result, error) {
	for {
		a, err := c.executeOnce(ctx, shard, op, q, traceparent)
		if refusal, ok := errors.AsType[*RejectedError](err); !ok || !op.query() || refusal.Reason != "FRAME_FULL" {
			return a, err
		}
	}
}

func (c *Conn) executeOnce(ctx context.Context, shard uint32, op Op, q proto.Message, traceparent string) (Result, error) {
	if shard == noShard {
		return Result{}, errOffline
	}

	l, err := c.batcherFor(shard, op.query())
	if err != nil {
		return Result{}, err
	}

	o := c.operations.Get().(*operation)
	o.op = op
	o.result = nil
	o.err = nil
	o.abandoned = false
	o.sent = false
	o.index = 0
	o.deadline = time.Time{}
	o.traceparent = traceparent

	if until, bounded := ctx.Deadline(); bounded {
		o.startedAt = time.Now()
		o.deadline = until
	}

	if o.request, err = codec.Marshal(q); err != nil {
		return Result{}, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if len(o.request) > maxRequestBytes { // nodes would refuse the whole frame
		return Result{}, fmt.Errorf("%w: the request has %d bytes, at most %d are allowed", ErrInvalid, len(o.request), maxRequestBytes)
	}
	if err := l.enqueue(o); err != nil {
		return Result{}, err
	}

	select {
	case <-o.done:
	case <-ctx.Done():
		gone := o.abandon(op.query())
		l.trace(ctx, o)
		if gone {
			return Result{}, fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
		}
		return Result{}, fmt.Errorf("%w: %w", ErrOutcomeUnknown, ctx.Err())
	}

	l.trace(ctx, o)
	result := o.result
	at := o.shardTimeMs
	err = o.err
	c.operations.Put(o)

	if err != nil {
		return Result{}, err
	}
	if result.Code != 0 {
		return Result{}, resultError(result)
	}
	return Result{Response: result.Response, shardTimeMs: at}, nil
}

// abandon records that the caller no longer waits. It returns true if the operation has no effect for certain.
func (o *operation) abandon(query bool) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.abandoned = true
	return !o.sent || query
}

func (l *batcher) enqueue(o *operation) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.closed {
		return ErrClosed
	}
	if len(l.waiting) >= maxWaitingOps {
		return fmt.Errorf("%w: %d operations are waiting for one shard", ErrExhausted, maxWaitingOps)
	}

	l.waiting = append(l.waiting, o)
	l.signal()
	return nil
}

// sendFrames sends frames until room returns false. Called with mu held.
func (l *batcher) sendFrames() {
	for l.canSend() {
		f := l.pack()
		if f == nil {
			return
		}
		f.attempt()
	}
}

// ackUpTo returns the highest number up to which all frames are answered. Called with mu held.
func (l *batcher) ackUpTo() uint64 {
	acked := l.seq
	for seq := range l.inflight {
		acked = min(acked, seq-1)
	}
	return acked
}

// willMissDeadline reports whether an operation will probably reach its deadline before its answer arrives. pack drops such
// operations. Otherwise, under overload, the shard would mostly work for callers that no longer wait. The estimate is
// the average duration of recent frames, plus a margin that grows with the time in the queue. Operations that have
// hardly waited are never hopeless. Called with mu held.
func (l *batcher) willMissDeadline(o *operation, now time.Time) bool {
	if o.deadline.IsZero() {
		return false
	}
	waited := now.Sub(o.startedAt)
	return waited > l.avgFrameLatency/4 && o.deadline.Sub(now) < l.avgFrameLatency+min(waited, l.avgFrameLatency)
}

// pack moves operations from the queue into a new frame. It returns nil if no operation is left to send. Called with mu
// held.
func (l *batcher) pack() *frame {
	var ops []*operation
	size := 0
	n := 0
	now := time.Now()

	var until time.Time // the latest deadline of the callers
	bounded := true     // all callers have a deadline
	for ; n < len(l.waiting) && len(ops) < maxOps; n++ {
		o := l.waiting[n]
		if l.willMissDeadline(o, now) {
			o.finish(nil, fmt.Errorf("%w: too many operations are waiting for the shard", ErrUnavailable))
			continue
		}

		if size += len(o.request) + len(o.traceparent) + 16; size > maxFrameBytes && len(ops) > 0 {
			break
		}

		o.mu.Lock()
		gone := o.abandoned
		o.sent = !gone
		o.seq = l.seq + 1
		o.position = len(ops)
		o.mu.Unlock()

		if !gone {
			ops = append(ops, o)
			bounded = bounded && !o.deadline.IsZero()
			if o.deadline.After(until) {
				until = o.deadline
			}
		}
	}

	left := copy(l.waiting, l.waiting[n:])
	clear(l.waiting[left:])
	l.waiting = l.waiting[:left]
	if len(ops) == 0 {
		return nil
	}

	l.seq++
	l.inflight[l.seq] = struct{}{}
	l.overdue = false

	if gap := overdueDelay * time.Duration(l.seq-l.ackUpTo()); l.overdueTimer == nil {
		l.overdueTimer = time.AfterFunc(gap, l.markOverdue)
	} else {
		l.overdueTimer.Reset(gap)
	}

	if last := now.Add(l.conn.cfg.Timeout); !bounded || until.After(last) {
		until = last
	}

	q := &pb.FrameRequest{
		Client: l.conn.id[:], Shard: l.shard, Query: l.query, TimeoutMs: uint32(max(until.Sub(now).Milliseconds(), 1)),
		Ops: make([]*pb.Op, len(ops)),
	}

	if !l.query {
		q.Seq, q.AckUpTo = l.seq, min(l.ackUpTo(), l.seq-1)
	}

	rows := make([]pb.Op, len(ops))
	for i, o := range ops {
		rows[i].Type = o.op.Type
		rows[i].Method = o.op.Number
		rows[i].Request = o.request
		rows[i].Traceparent = o.traceparent
		q.Ops[i] = &rows[i]
	}

	f := &frame{batcher: l, seq: l.seq, ops: ops, request: q, packedAt: now, retryDeadline: until}
	f.timeoutTimer = time.AfterFunc(l.conn.cfg.Timeout, f.giveUp)
	return f
}

// markOverdue allows the next frame to be sent, because the answer to the newest frame is late.
func (l *batcher) markOverdue() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.overdue = true
	l.signal()
}

// signal wakes run if the lane may send a frame. Called with mu held.
func (l *batcher) signal() {
	if l.closed || l.wakePending || !l.canSend() {
		return
	}

	l.wakePending = true
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// close fails all waiting operations.
func (l *batcher) close() {
	l.mu.Lock()
	l.closed = true
	if l.overdueTimer != nil {
		l.overdueTimer.Stop()
	}

	waiting := l.waiting
	l.waiting = nil
	l.mu.Unlock()

	for _, o := range waiting {
		o.finish(nil, ErrClosed)
	}
}

func (o *operation) finish(r *pb.OpResult, err error) {
	o.result = r
	o.err = err
	o.done <- struct{}{}
}
