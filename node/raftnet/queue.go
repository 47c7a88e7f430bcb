package raftnet

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// errQueueFull means that the other node reads too slowly.
var errQueueFull = errors.New("too much data is waiting to be sent")

// queue collects frames for a stream. The writer sends all waiting frames in one message, so that busy streams need few
// messages.
type queue struct {
	mu     sync.Mutex
	buf    []byte
	closed bool
	timed  bool // a timer for patient frames is running
	wake   chan struct{}
	// patience is how long a frame without news can wait for others. Raft sends such frames at random times, several times a
	// second for each replica. With a message for each, they would cause most of the load of idle nodes.
	patience time.Duration
}

const (
	// maxQueued is the size of the queue, in bytes, above which no frames are added.
	maxQueued = 32 << 20
	// maxBody is the maximum size of a frame's body, in bytes.
	maxBody = maxQueued - 64<<10
	// maxMessage is the maximum size of a message that gRPC accepts, in bytes: a full queue and another frame. A larger
	// one would end the stream, and would then be sent again on the next stream.
	maxMessage = 2 * maxQueued
)

// ticksPerHeartbeat is how often patient frames are sent within Config.Heartbeat. Raft pauses for up to a fifth of its
// timeout after a heartbeat, so on a fast network the next one is ready for the next tick.
const ticksPerHeartbeat = 4

func newQueue(patience time.Duration) *queue {
	return &queue{wake: make(chan struct{}, 1), patience: patience}
}

// push adds a frame that is sent immediately.
func (q *queue) push(f *frame) error {
	q.mu.Lock()
	defer q.mu.Unlock()

	if err := q.add(f); err != nil {
		return err
	}

	q.poke()
	return nil
}

// pushPatient adds a frame that can wait for others. All queues send such frames on the same tick of the clock, so that an
// idle process wakes once for all of them.
func (q *queue) pushPatient(f *frame) error {
	q.mu.Lock()
	defer q.mu.Unlock()

	if err := q.add(f); err != nil {
		return err
	}

	if !q.timed {
		q.timed = true
		time.AfterFunc(sleep.UntilTick(q.patience), q.poke)
	}
	return nil
}

func (q *queue) poke() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

func (q *queue) add(f *frame) error {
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

func (q *queue) take() []byte {
	q.mu.Lock()
	defer q.mu.Unlock()
	b := q.buf
	q.timed = false
	q.buf = nil // gRPC keeps the message until it is written
	return b
}

func (q *queue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
}

// write sends the frames until ctx ends or sending fails.
func (q *queue) write(ctx context.Context, send func(any) error) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-q.wake:
			runtime.Gosched() // let other goroutines push first, so that all frames are sent in one message
			if b := q.take(); len(b) > 0 {
				if err := send(&b); err != nil {
					return err
				}
			}
		}
	}
}
