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

// lane is the queue of operations for one shard. It packs them into frames. Commands and queries have separate lanes.
type lane struct {
	c     *Conn
	shard uint32
	query bool

	mu        sync.Mutex
	waiting   []*operation
	open      map[uint64]struct{} // the numbers of unanswered frames
	seq       uint64              // the number of the newest frame
	took      time.Duration       // moving average of the time from packing a frame to its answer
	closed    bool
	launching bool // run was woken and has not started yet
	wake      chan struct{}
	late      *time.Timer // calls hurry; started with the newest frame
	overdue   bool        // the answer to the newest frame is late, so the next frame does not wait for it
}

// room reports whether the lane may send a frame now. While an earlier frame is unanswered, only a large frame may
// follow. Other operations wait for the answer and then share a frame, because every frame costs the shard work.
func (l *lane) room() bool {
	switch {
	case len(l.waiting) == 0:
		return false
	case len(l.open) == 0:
		return true
	}

	unacked := l.seq - l.acked()
	large := len(l.open) < laneFrames && len(l.waiting) >= largeFrame && unacked < window/2
	return (l.overdue && unacked < window-1) || large
}

func (l *lane) run() {
	for {
		select {
		case <-l.c.ctx.Done():
			return
		case <-l.wake:
		}

		runtime.Gosched()
		l.mu.Lock()
		l.launching = false
		if !l.closed {
			l.launch()
		}
		l.mu.Unlock()
	}
}

// operation is one call of the SDK.
type operation struct {
	op      Op
	request []byte
	parent  string        // traceparent, if the call is sampled
	done    chan struct{} // capacity 1; receives a value when result and err are set
	result  *pb.OpResult
	err     error
	since   time.Time // start of the call, if the caller has a deadline
	until   time.Time // the caller's deadline; zero if there is none

	mu    sync.Mutex
	gone  bool   // the caller no longer waits
	sent  bool   // the operation is in a frame
	seq   uint64 // number of the frame
	place int    // position in the frame
	index uint64 // log entry of the answer
	at    int64  // shard time of the answer

	forwarded *pb.Forwarded // set with index, if another shard answered
}

const (
	// laneFrames is the maximum number of unanswered frames in a lane. All but the first must have at least largeFrame
	// operations. Frames that are sent because an answer is late are not limited by these numbers. Fewer and larger
	// frames cost the shard less, but make operations wait longer.
	laneFrames = 6
	largeFrame = 32
	// lateAnswer is how long the next frame waits for the answer to the previous one, so that an operation that waits
	// for another shard does not block all others. The time is multiplied by the number of frames in the window.
	lateAnswer = 250 * time.Millisecond
	// laneWaiting is the maximum number of waiting operations in a lane.
	laneWaiting = 1 << 16
	maxOps      = 512
	maxBytes    = 192 << 10 // size of all requests in a frame; the commands that a shard makes of them then stay below 256 KiB
	maxRequest  = 240 << 10 // size of one request; above maxBytes, it has a frame to itself
	window      = 16        // number of frames whose results a shard keeps for a client; half of it is reserved for late answers
)

func (c *Conn) lane(shard uint32, query bool) (*lane, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return nil, ErrClosed
	}

	key := laneKey{shard, query}
	l := c.lanes[key]
	if l == nil {
		l = &lane{c: c, shard: shard, query: query, open: make(map[uint64]struct{}), wake: make(chan struct{}, 1)}
		c.work.Go(l.run)
		c.lanes[key] = l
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

	l, err := c.lane(shard, op.query())
	if err != nil {
		return Result{}, err
	}

	o := c.operations.Get().(*operation)
	o.op = op
	o.result = nil
	o.err = nil
	o.gone = false
	o.sent = false
	o.index = 0
	o.until = time.Time{}
	o.parent = traceparent

	if until, bounded := ctx.Deadline(); bounded {
		o.since = time.Now()
		o.until = until
	}

	if o.request, err = codec.Marshal(q); err != nil {
		return Result{}, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if len(o.request) > maxRequest { // nodes would refuse the whole frame
		return Result{}, fmt.Errorf("%w: the request has %d bytes, at most %d are allowed", ErrInvalid, len(o.request), maxRequest)
	}
	if err := l.enqueue(o); err != nil {
		return Result{}, err
	}

	select {
	case <-o.done:
	case <-ctx.Done():
		gone := o.leave(op.query())
		l.trace(ctx, o)
		if gone {
			return Result{}, fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
		}
		return Result{}, fmt.Errorf("%w: %w", ErrOutcomeUnknown, ctx.Err())
	}

	l.trace(ctx, o)
	result := o.result
	at := o.at
	err = o.err
	c.operations.Put(o)

	if err != nil {
		return Result{}, err
	}
	if result.Code != 0 {
		return Result{}, resultError(result)
	}
	return Result{Response: result.Response, at: at}, nil
}

// leave records that the caller no longer waits. It returns true if the operation has no effect for certain.
func (o *operation) leave(query bool) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.gone = true
	return !o.sent || query
}

func (l *lane) enqueue(o *operation) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.closed {
		return ErrClosed
	}
	if len(l.waiting) >= laneWaiting {
		return fmt.Errorf("%w: %d operations are waiting for one shard", ErrExhausted, laneWaiting)
	}

	l.waiting = append(l.waiting, o)
	l.signal()
	return nil
}

// launch sends frames until room returns false. Called with mu held.
func (l *lane) launch() {
	for l.room() {
		f := l.pack()
		if f == nil {
			return
		}
		f.attempt()
	}
}

// acked returns the highest number up to which all frames are answered. Called with mu held.
func (l *lane) acked() uint64 {
	acked := l.seq
	for seq := range l.open {
		acked = min(acked, seq-1)
	}
	return acked
}

// hopeless reports whether an operation will probably reach its deadline before its answer arrives. pack drops such
// operations. Otherwise, under overload, the shard would mostly work for callers that no longer wait. The estimate is
// the average duration of recent frames, plus a margin that grows with the time in the queue. Operations that have
// hardly waited are never hopeless. Called with mu held.
func (l *lane) hopeless(o *operation, now time.Time) bool {
	if o.until.IsZero() {
		return false
	}
	waited := now.Sub(o.since)
	return waited > l.took/4 && o.until.Sub(now) < l.took+min(waited, l.took)
}

// pack moves operations from the queue into a new frame. It returns nil if no operation is left to send. Called with mu
// held.
func (l *lane) pack() *frame {
	var ops []*operation
	size := 0
	n := 0
	now := time.Now()

	var until time.Time // the latest deadline of the callers
	bounded := true     // all callers have a deadline
	for ; n < len(l.waiting) && len(ops) < maxOps; n++ {
		o := l.waiting[n]
		if l.hopeless(o, now) {
			o.finish(nil, fmt.Errorf("%w: too many operations are waiting for the shard", ErrUnavailable))
			continue
		}

		if size += len(o.request) + len(o.parent) + 16; size > maxBytes && len(ops) > 0 {
			break
		}

		o.mu.Lock()
		gone := o.gone
		o.sent = !gone
		o.seq = l.seq + 1
		o.place = len(ops)
		o.mu.Unlock()

		if !gone {
			ops = append(ops, o)
			bounded = bounded && !o.until.IsZero()
			if o.until.After(until) {
				until = o.until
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
	l.open[l.seq] = struct{}{}
	l.overdue = false

	if gap := lateAnswer * time.Duration(l.seq-l.acked()); l.late == nil {
		l.late = time.AfterFunc(gap, l.hurry)
	} else {
		l.late.Reset(gap)
	}

	if last := now.Add(l.c.cfg.Timeout); !bounded || until.After(last) {
		until = last
	}

	q := &pb.FrameRequest{
		Client: l.c.id[:], Shard: l.shard, Query: l.query, TimeoutMs: uint32(max(until.Sub(now).Milliseconds(), 1)),
		Ops: make([]*pb.Op, len(ops)),
	}

	if !l.query {
		q.Seq, q.AckUpTo = l.seq, min(l.acked(), l.seq-1)
	}

	rows := make([]pb.Op, len(ops))
	for i, o := range ops {
		rows[i].Type = o.op.Type
		rows[i].Method = o.op.Number
		rows[i].Request = o.request
		rows[i].Traceparent = o.parent
		q.Ops[i] = &rows[i]
	}

	f := &frame{l: l, seq: l.seq, ops: ops, request: q, packed: now, until: until}
	f.end = time.AfterFunc(l.c.cfg.Timeout, f.giveUp)
	return f
}

// hurry allows the next frame to be sent, because the answer to the newest frame is late.
func (l *lane) hurry() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.overdue = true
	l.signal()
}

// signal wakes run if the lane may send a frame. Called with mu held.
func (l *lane) signal() {
	if l.closed || l.launching || !l.room() {
		return
	}

	l.launching = true
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// close fails all waiting operations.
func (l *lane) close() {
	l.mu.Lock()
	l.closed = true
	if l.late != nil {
		l.late.Stop()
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
