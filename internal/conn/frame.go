package conn

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// frame has operations for one shard. It is sent until a node answers it or it times out. Its operations and its number
// never change, so that the shard recognizes a retry.
//
//	       +------------------- retry: turn+1, sent = false <------------------+
//	       v                                                                   |
//	attempt: turn+1, sent = true --> waits --> refused, or not sent at all ----+
//	                                 |  ^  --> no answer: unsure --------------+
//	                      patience:  v  |                                      |
//	                                 look  --> another leads: unsure ----------+
//	                                 |
//	                                 +-------> answered or timed out: ended = true
//
// An attempt ends with an answer, with a lost connection, or when look finds another leader. The first of these events
// increments turn, so that later ones are ignored. Once a node may have received the frame, a timeout means that the
// outcome is unknown. This is the case while sent is set, and forever after maybeReceived was set.
type frame struct {
	l       *lane
	seq     uint64
	ops     []*operation
	request *pb.FrameRequest
	packed  time.Time
	until   time.Time   // time of the last possible attempt: the latest deadline of the callers, or the end of Config.Timeout
	end     *time.Timer // calls giveUp after Config.Timeout
	tries   int

	mu            sync.Mutex
	ended         bool
	turn          int         // incremented when an attempt starts or ends, to recognize events of earlier attempts
	lookup        *time.Timer // calls look for the current attempt
	sent          bool        // an attempt is in progress
	maybeReceived bool        // a leader may have received the frame in an earlier attempt
	rerouted      bool        // an attempt did not reach the leader
	last          error       // of the last attempt
}

// patience is how long a frame waits for an answer before it checks whether the shard has a new leader. This is
// necessary because the connection stays open when a machine disappears, a process is suspended or a disk hangs.
const patience = 500 * time.Millisecond

// errSilent means that the node did not answer and is no longer the leader.
var errSilent = errors.New("the node does not answer")

// endAttempt ends an attempt. It returns false if the attempt had already ended.
func (f *frame) endAttempt(turn int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.turn != turn {
		return false
	}

	f.turn++
	if f.lookup != nil {
		f.lookup.Stop()
	}
	return true
}

// watch calls look if the attempt has no answer after patience.
func (f *frame) watch(addr string, turn int) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.turn == turn && !f.ended {
		f.lookup = time.AfterFunc(patience, func() {
			f.l.c.Go(func(context.Context) { f.look(addr, turn) })
		})
	}
}

// look ends an attempt that has no answer, if the node at addr is no longer the leader. Otherwise it continues to wait.
func (f *frame) look(addr string, turn int) {
	c := f.l.c
	c.silent.note(addr)
	f.refresh()

	leader := c.routes.Load().leaders[f.l.shard]
	if leader == addr {
		f.watch(addr, turn)
		return
	}

	if !f.endAttempt(turn) {
		return
	}

	f.unsure()
	if leader == "" {
		f.retry(errSilent, 0)
	} else {
		f.retry(errSilent, atOnce)
	}
}

// refresh fetches the cluster map. If that fails, the old map stays in use. refresh may continue after all callers of
// this frame have left, because later frames need the map, too.
func (f *frame) refresh() {
	ctx, cancel := context.WithDeadline(f.l.c.ctx, f.packed.Add(f.l.c.cfg.Timeout))
	defer cancel()
	_ = f.l.c.refresh(ctx)
}

// attempt sends the frame to the last known leader.
func (f *frame) attempt() {
	c := f.l.c
	addr := c.routes.Load().leaders[f.l.shard]
	if addr == "" {
		f.retry(errNoLeader, 0)
		return
	}

	f.mu.Lock()
	f.turn++
	ended := f.ended
	turn := f.turn
	f.sent = true
	f.mu.Unlock()

	if ended {
		return
	}

	// gRPC may still be sending the request of an earlier attempt, so each attempt needs its own copy.
	q := &pb.FrameRequest{
		Client: f.request.Client, Shard: f.request.Shard, Seq: f.request.Seq, AckUpTo: f.request.AckUpTo,
		DeadlineMs: f.request.DeadlineMs, Ops: f.request.Ops, Query: f.request.Query, TimeoutMs: f.request.TimeoutMs,
	}

	err := c.send(addr, q, func(r *pb.FrameResponse, err error) {
		if f.endAttempt(turn) {
			f.answered(r, err)
		}
	})
	if err == nil {
		f.watch(addr, turn)
	} else if f.endAttempt(turn) {
		f.retry(err, 0)
	}
}

// answered handles the answer to an attempt, or the error of its stream.
func (f *frame) answered(r *pb.FrameResponse, err error) {
	f.l.c.sawShards(r.GetShards())
	switch {
	case Denied(err):
		f.denied(err)
	case errors.Is(err, errNotSent):
		f.retry(err, 0)
	case err != nil:
		f.unsure()
		f.retry(err, 0)
	case r.Error != nil:
		f.refused(r)
	case len(r.Results) != len(f.ops):
		f.fail(fmt.Errorf("holdfast: %d results for %d operations", len(r.Results), len(f.ops)))
	default:
		f.succeed(r)
	}
}

// denied ends a frame whose stream was not accepted.
func (f *frame) denied(err error) {
	f.mu.Lock()
	if f.maybeReceived && !f.l.query {
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
	f.mu.Unlock()
	f.fail(err)
}

// refused handles an error for the whole frame.
func (f *frame) refused(r *pb.FrameResponse) {
	if r.DeadlineMs != 0 {
		f.request.DeadlineMs = r.DeadlineMs
	}

	err := errors.New(r.Error.Message)
	switch r.Error.Reason {
	case pb.FrameError_REASON_NOT_LEADER:
		if hint := r.Error.LeaderHint; hint != "" && hint != f.l.c.routes.Load().leaders[f.l.shard] {
			f.l.c.hint(f.l.shard, hint)
			f.retry(err, atOnce)
			return
		}
		f.retry(err, 0)
	case pb.FrameError_REASON_UNKNOWN_OUTCOME:
		f.unsure()
		f.retry(err, 0)
	case pb.FrameError_REASON_EXPIRED:
		// If an earlier attempt had been executed, the shard would have returned its results from the window.
		f.fail(fmt.Errorf("%w: not executed in time", ErrUnavailable))
	case pb.FrameError_REASON_INVALID:
		f.fail(fmt.Errorf("%w: %w", ErrInvalid, err))
	case pb.FrameError_REASON_STALE:
		f.fail(fmt.Errorf("%w: %w", ErrOutcomeUnknown, err))
	default: // overloaded, window full, unavailable
		f.retry(err, time.Duration(r.Error.RetryAfterMs)*time.Millisecond)
	}
}

// unsure records that a leader may have received the frame.
func (f *frame) unsure() {
	f.mu.Lock()
	f.maybeReceived = true
	f.mu.Unlock()
}

const (
	retryMin = 10 * time.Millisecond
	retryMax = 250 * time.Millisecond
	atOnce   = -1
)

// retry waits for at least the given pause, fetches the cluster map and sends the frame again. If the pause is atOnce,
// it only sends the frame again.
func (f *frame) retry(err error, pause time.Duration) {
	f.mu.Lock()
	f.last = err
	f.sent = false
	f.rerouted = f.rerouted || pause <= 0
	f.mu.Unlock()

	f.tries++
	c := f.l.c
	if time.Now().After(f.until) || c.ctx.Err() != nil {
		c.work.Go(f.giveUp) // on a new goroutine, because the caller may hold the lane's lock
		return
	}

	c.work.Go(func() {
		if pause != atOnce {
			d := min(retryMin<<min(f.tries-1, 10), retryMax)
			if sleep.For(c.ctx, max(d/2+rand.N(d/2), pause)) != nil {
				f.giveUp()
				return
			}
			f.refresh()
		}

		if time.Now().After(f.until) {
			f.giveUp()
			return
		}

		f.attempt()
	})
}

// giveUp ends the frame without an answer. It does nothing if the frame has ended.
func (f *frame) giveUp() {
	f.mu.Lock()
	ended := f.ended
	maybeReceived := f.maybeReceived || f.sent
	err := f.last
	f.ended = true // under the same lock as reading maybeReceived, so that no attempt starts in between
	f.mu.Unlock()

	if ended {
		return
	}
	if err == nil {
		err = errors.New("no answer in time")
	}

	switch {
	case f.l.c.ctx.Err() != nil && !maybeReceived:
		err = ErrClosed
	case maybeReceived && !f.l.query:
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	default:
		err = fmt.Errorf("%w: %w", ErrUnavailable, err)
	}

	f.release()
	f.tell(err)
}

func (f *frame) succeed(r *pb.FrameResponse) {
	if !f.close() {
		return
	}

	for i, o := range f.ops {
		o.mu.Lock()
		o.index = r.Index
		o.at = r.ShardTimeMs
		if o.forwarded = r.Results[i].Forwarded; o.forwarded != nil {
			o.index = o.forwarded.Index
			o.at = o.forwarded.ShardTimeMs
		}

		o.mu.Unlock()
		o.finish(r.Results[i], nil)
	}
}

func (f *frame) fail(err error) {
	if f.close() {
		f.tell(err)
	}
}

func (f *frame) tell(err error) {
	for _, o := range f.ops {
		o.finish(nil, err)
	}
}

// close ends the frame. It returns false if the frame had ended before.
func (f *frame) close() bool {
	f.mu.Lock()
	ended := f.ended
	f.ended = true
	f.mu.Unlock()

	if !ended {
		f.release()
	}
	return !ended
}

// release removes the frame from its lane, so that the next frame can be sent.
func (f *frame) release() {
	f.mu.Lock()
	if f.lookup != nil {
		f.lookup.Stop()
	}

	rerouted := f.rerouted
	f.mu.Unlock()

	l := f.l
	l.mu.Lock()
	defer l.mu.Unlock()

	f.end.Stop()
	delete(l.open, f.seq)
	if !rerouted { // the time for finding the leader says nothing about later frames
		l.took += (time.Since(f.packed) - l.took) / 8
	}

	l.signal()
}
