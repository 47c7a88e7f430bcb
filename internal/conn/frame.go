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
	batcher       *batcher
	seq           uint64
	ops           []*operation
	request       *pb.FrameRequest
	packedAt      time.Time
	retryDeadline time.Time   // time of the last possible attempt: the latest deadline of the callers, or the end of Config.Timeout
	timeoutTimer  *time.Timer // calls giveUp after Config.Timeout
	retries       int

	mu               sync.Mutex
	ended            bool
	generation       int         // incremented when an attempt starts or ends, to recognize events of earlier attempts
	leaderCheckTimer *time.Timer // calls look for the current attempt
	sent             bool        // an attempt is in progress
	maybeReceived    bool        // a leader may have received the frame in an earlier attempt
	rerouted         bool        // an attempt did not reach the leader
	lastErr          error       // of the last attempt
}

// leaderCheckDelay is how long a frame waits for an answer before it checks whether the shard has a new leader. This is
// necessary because the connection stays open when a machine disappears, a process is suspended or a disk hangs.
const leaderCheckDelay = 500 * time.Millisecond

// errUnresponsive means that the node did not answer and is no longer the leader.
var errUnresponsive = errors.New("the node does not answer")

// endAttempt ends an attempt. It returns false if the attempt had already ended.
func (f *frame) endAttempt(turn int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.generation != turn {
		return false
	}

	f.generation++
	if f.leaderCheckTimer != nil {
		f.leaderCheckTimer.Stop()
	}
	return true
}

// scheduleLeaderCheck calls look if the attempt has no answer after patience.
func (f *frame) scheduleLeaderCheck(addr string, turn int) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.generation == turn && !f.ended {
		f.leaderCheckTimer = time.AfterFunc(leaderCheckDelay, func() {
			f.batcher.conn.Go(func(context.Context) { f.checkLeader(addr, turn) })
		})
	}
}

// checkLeader ends an attempt that has no answer, if the node at addr is no longer the leader. Otherwise it continues to wait.
func (f *frame) checkLeader(addr string, turn int) {
	c := f.batcher.conn
	c.unresponsive.add(addr)
	f.refreshRoutes()

	leader := c.routes.Load().leaders[f.batcher.shard]
	if leader == addr {
		f.scheduleLeaderCheck(addr, turn)
		return
	}

	if !f.endAttempt(turn) {
		return
	}

	f.markMaybeReceived()
	if leader == "" {
		f.retry(errUnresponsive, 0)
	} else {
		f.retry(errUnresponsive, immediately)
	}
}

// refreshRoutes fetches the cluster map. If that fails, the old map stays in use. refresh may continue after all callers of
// this frame have left, because later frames need the map, too.
func (f *frame) refreshRoutes() {
	ctx, cancel := context.WithDeadline(f.batcher.conn.ctx, f.packedAt.Add(f.batcher.conn.cfg.Timeout))
	defer cancel()
	_ = f.batcher.conn.refresh(ctx)
}

// attempt sends the frame to the last known leader.
func (f *frame) attempt() {
	c := f.batcher.conn
	addr := c.routes.Load().leaders[f.batcher.shard]
	if addr == "" {
		f.retry(errNoLeader, 0)
		return
	}

	f.mu.Lock()
	f.generation++
	ended := f.ended
	turn := f.generation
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
			f.handleResponse(r, err)
		}
	})
	if err == nil {
		f.scheduleLeaderCheck(addr, turn)
	} else if f.endAttempt(turn) {
		f.retry(err, 0)
	}
}

// handleResponse handles the answer to an attempt, or the error of its stream.
func (f *frame) handleResponse(r *pb.FrameResponse, err error) {
	f.batcher.conn.noteShardCount(r.GetShards())
	switch {
	case Denied(err):
		f.handleDenied(err)
	case errors.Is(err, errNotSent):
		f.retry(err, 0)
	case err != nil:
		f.markMaybeReceived()
		f.retry(err, 0)
	case r.Error != nil:
		f.handleRejection(r)
	case len(r.Results) != len(f.ops):
		f.fail(fmt.Errorf("holdfast: %d results for %d operations", len(r.Results), len(f.ops)))
	default:
		f.succeed(r)
	}
}

// handleDenied ends a frame whose stream was not accepted.
func (f *frame) handleDenied(err error) {
	f.mu.Lock()
	if f.maybeReceived && !f.batcher.query {
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
	f.mu.Unlock()
	f.fail(err)
}

// handleRejection handles an error for the whole frame.
func (f *frame) handleRejection(r *pb.FrameResponse) {
	if r.DeadlineMs != 0 {
		f.request.DeadlineMs = r.DeadlineMs
	}

	err := errors.New(r.Error.Message)
	switch r.Error.Reason {
	case pb.FrameError_REASON_NOT_LEADER:
		if hint := r.Error.LeaderHint; hint != "" && hint != f.batcher.conn.routes.Load().leaders[f.batcher.shard] {
			f.batcher.conn.setLeader(f.batcher.shard, hint)
			f.retry(err, immediately)
			return
		}
		f.retry(err, 0)
	case pb.FrameError_REASON_UNKNOWN_OUTCOME:
		f.markMaybeReceived()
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

// markMaybeReceived records that a leader may have received the frame.
func (f *frame) markMaybeReceived() {
	f.mu.Lock()
	f.maybeReceived = true
	f.mu.Unlock()
}

const (
	retryMin    = 10 * time.Millisecond
	retryMax    = 250 * time.Millisecond
	immediately = -1
)

// retry waits for at least the given pause, fetches the cluster map and sends the frame again. If the pause is immediately,
// it only sends the frame again.
func (f *frame) retry(err error, pause time.Duration) {
	f.mu.Lock()
	f.lastErr = err
	f.sent = false
	f.rerouted = f.rerouted || pause <= 0
	f.mu.Unlock()

	f.retries++
	c := f.batcher.conn
	if time.Now().After(f.retryDeadline) || c.ctx.Err() != nil {
		c.goroutines.Go(f.giveUp) // on a new goroutine, because the caller may hold the lane's lock
		return
	}

	c.goroutines.Go(func() {
		if pause != immediately {
			d := min(retryMin<<min(f.retries-1, 10), retryMax)
			if sleep.For(c.ctx, max(d/2+rand.N(d/2), pause)) != nil {
				f.giveUp()
				return
			}
			f.refreshRoutes()
		}

		if time.Now().After(f.retryDeadline) {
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
	err := f.lastErr
	f.ended = true // under the same lock as reading maybeReceived, so that no attempt starts in between
	f.mu.Unlock()

	if ended {
		return
	}
	if err == nil {
		err = errors.New("no answer in time")
	}

	switch {
	case f.batcher.conn.ctx.Err() != nil && !maybeReceived:
		err = ErrClosed
	case maybeReceived && !f.batcher.query:
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	default:
		err = fmt.Errorf("%w: %w", ErrUnavailable, err)
	}

	f.release()
	f.failOps(err)
}

func (f *frame) succeed(r *pb.FrameResponse) {
	if !f.close() {
		return
	}

	for i, o := range f.ops {
		o.mu.Lock()
		o.index = r.Index
		o.shardTimeMs = r.ShardTimeMs
		if o.forwarded = r.Results[i].Forwarded; o.forwarded != nil {
			o.index = o.forwarded.Index
			o.shardTimeMs = o.forwarded.ShardTimeMs
		}

		o.mu.Unlock()
		o.finish(r.Results[i], nil)
	}
}

func (f *frame) fail(err error) {
	if f.close() {
		f.failOps(err)
	}
}

func (f *frame) failOps(err error) {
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
	if f.leaderCheckTimer != nil {
		f.leaderCheckTimer.Stop()
	}

	rerouted := f.rerouted
	f.mu.Unlock()

	l := f.batcher
	l.mu.Lock()
	defer l.mu.Unlock()

	f.timeoutTimer.Stop()
	delete(l.inflight, f.seq)
	if !rerouted { // the time for finding the leader says nothing about later frames
		l.avgFrameLatency += (time.Since(f.packedAt) - l.avgFrameLatency) / 8
	}

	l.signal()
}
