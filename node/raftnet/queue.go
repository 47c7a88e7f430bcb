package raftnet

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// errQueueFull means that the peer is not reading fast enough.
var errQueueFull = errors.New("the send queue is full")

// queue is the bounded send buffer of a stream. Its single writer sends all buffered frames as one gRPC message, so
// batches grow with the load.
type queue struct {
	wake sleep.Wakeup // signals the writer
	// tick is the maximum delay of a deferred frame. Even in an idle group, Raft sends heartbeats and empty appends at
	// random times, several times a second per replica. Sent one by one, they would dominate the load of an idle node.
	tick time.Duration

	mu       sync.Mutex
	buf      []byte // the next message: formatVersion and the encoded frames
	closed   bool
	timerSet bool // a timer will wake the writer for the deferred frames
}

const (
	// maxQueued is the number of buffered bytes above which the queue rejects new frames.
	maxQueued = 32 << 20
	// maxBody is the maximum size of a frame's body, in bytes.
	maxBody = maxQueued - 64<<10
	// maxMessage is gRPC's receive limit in bytes, which must cover a full queue plus one frame. An oversized message
	// would close the stream, and Raft would resend the same data and close each new stream too.
	maxMessage = 2 * maxQueued
)

// ticksPerHeartbeat is how many times deferred frames are flushed per Config.Heartbeat. Raft waits at most a fifth of
// Config.Heartbeat between heartbeats, which is less than one tick, so on a fast network a heartbeat is sent on every tick.
const ticksPerHeartbeat = 4

func newQueue(tick time.Duration) *queue {
	return &queue{wake: sleep.NewWakeup(), tick: tick}
}

// push enqueues a frame and wakes the writer.
func (q *queue) push(f *frame) error {
	q.mu.Lock()
	defer q.mu.Unlock()

	if err := q.addLocked(f); err != nil {
		return err
	}

	q.wake.Signal()
	return nil
}

// pushDeferred enqueues a frame to be sent on the next tick, or with the next frame from push if that comes first. Ticks
// are aligned across all queues, so an idle process wakes up once for all of them.
func (q *queue) pushDeferred(f *frame) error {
	q.mu.Lock()
	defer q.mu.Unlock()

	if err := q.addLocked(f); err != nil {
		return err
	}

	if !q.timerSet {
		q.timerSet = true
		time.AfterFunc(sleep.UntilTick(q.tick), q.wake.Signal)
	}
	return nil
}

func (q *queue) addLocked(f *frame) error {
	if q.closed {
		return ErrClosed
	}
	if len(f.body) > maxBody {
		return errTooLarge
	}
	if len(q.buf) > maxQueued {
		return errQueueFull
	}

	if len(q.buf) == 0 {
		q.buf = append(q.buf, formatVersion)
	}
	q.buf = f.append(q.buf)
	return nil
}

// take empties the queue and returns its contents as one message.
func (q *queue) take() []byte {
	q.mu.Lock()
	defer q.mu.Unlock()
	b := q.buf
	q.timerSet = false
	q.buf = nil // not reused: gRPC retains the buffer until it is written
	return b
}

func (q *queue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
}

// write is the writer's loop. It sends batches until ctx is done or send fails.
func (q *queue) write(ctx context.Context, send func(any) error) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-q.wake:
			runtime.Gosched() // let other runnable goroutines add their frames to this batch
			if b := q.take(); len(b) > 0 {
				if err := send(&b); err != nil {
					return err
				}
			}
		}
	}
}
