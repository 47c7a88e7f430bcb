package conn

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// frame is a batch of operations for one shard, together with its retry state. It is resent until a node gives a final response
// or time runs out. Its operations and sequence number never change, which is how the shard recognizes a retry.
//
// Each attempt ends in one of these ways:
//
//	results, or a permanent rejection       the frame completes
//	not sent, or a temporary rejection      retry
//	stream broke, or outcome unknown        set maybeReceived and retry
//	no response, and the path changed       set maybeReceived and retry
//	the shard time, from askForTime         set the deadline and retry
//
// These events can race. The first one increments generation (see endAttempt), so the later ones are ignored. Independently,
// timeoutTimer can fail the frame at any point. The outcome is then unknown if a leader may have received the frame, that is, if sent
// or maybeReceived is set.
type frame struct {
	// Set by batcher.pack and constant afterwards.
	batcher       *batcher
	seq           uint64
	ops           []*operation
	packedAt      time.Time
	retryDeadline time.Time   // no attempt starts after this: the callers' latest deadline, capped by Config.Timeout
	timeoutTimer  *time.Timer // calls giveUp after Config.Timeout

	// Owned by the goroutine that starts an attempt, and then by the one for which endAttempt returns true.
	request *pb.FrameRequest // template for each attempt; only DeadlineMs changes
	retries int

	mu               sync.Mutex
	ended            bool        // the frame has its final outcome
	generation       int         // incremented when an attempt starts or ends, to detect events of earlier attempts
	leaderCheckTimer *time.Timer // calls checkLeader for the current attempt
	sent             bool        // an attempt with the operations is in progress
	maybeReceived    bool        // a leader may have received the frame in an earlier attempt
	sentUnbounded    bool        // such an attempt had no deadline, so it can be executed whenever it arrives
	rerouted         bool        // the frame was retried; retries with a server's retry-after delay do not set this
	lastErr          error       // why the last attempt failed
}

// leaderCheckDelay is how long an attempt waits for a response before it checks whether there is a new path to the leader. Waiting
// for a connection error is not enough: the connection stays open when a machine disappears, a process is suspended or a disk hangs.
const leaderCheckDelay = 500 * time.Millisecond

// errUnresponsive means that the node did not respond and is no longer on the path to the leader.
var errUnresponsive = errors.New("the node is not responding")

// endAttempt ends the attempt with the given generation. It returns true to exactly one caller, which decides what happens next.
func (f *frame) endAttempt(generation int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.generation != generation {
		return false
	}

	f.generation++
	if f.leaderCheckTimer != nil {
		f.leaderCheckTimer.Stop()
	}
	return true
}

// scheduleLeaderCheck arranges for checkLeader to run if the attempt has no response after leaderCheckDelay.
func (f *frame) scheduleLeaderCheck(to path, generation int) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.generation == generation && !f.ended {
		f.leaderCheckTimer = time.AfterFunc(leaderCheckDelay, func() {
			f.batcher.conn.Go(func(context.Context) { f.checkLeader(to, generation) })
		})
	}
}

// checkLeader probes the node and refreshes the routes for an attempt that has no response. If the path to the leader is still the
// same, the attempt keeps waiting. Otherwise the frame is retried.
func (f *frame) checkLeader(to path, generation int) {
	c := f.batcher.conn
	c.probe(to.addr)
	if to.relayed {
		c.checkInBackground(to.addr) // the relay may be cut off from the cluster, or only wait for a slow leader
	} else {
		c.unresponsive.add(to.addr)
	}
	f.refreshRoutes()

	next := c.pathTo(f.batcher.shard)
	if next == to {
		f.scheduleLeaderCheck(to, generation)
		return
	}

	if !f.endAttempt(generation) {
		return
	}

	f.markMaybeReceived()
	if next.addr == "" {
		f.retry(errUnresponsive, 0)
	} else {
		f.retry(errUnresponsive, immediately)
	}
}

// refreshRoutes fetches the cluster map, and keeps the old routes if that fails. It ignores the callers' deadlines, because
// later frames need the new routes even if all callers of this one have given up.
func (f *frame) refreshRoutes() {
	ctx, cancel := context.WithDeadline(f.batcher.conn.ctx, f.packedAt.Add(f.batcher.conn.cfg.Timeout))
	defer cancel()
	_ = f.batcher.conn.refresh(ctx)
}

// attempt sends the frame along the current path to the leader.
func (f *frame) attempt() {
	to := f.batcher.conn.pathTo(f.batcher.shard)
	if to.addr == "" {
		f.retry(errNoLeader, 0)
		return
	}

	// A node relays commands only if they already have a deadline.
	if to.relayed && !f.batcher.query && f.request.DeadlineMs == 0 {
		shardTimeMs, ok := f.batcher.clock.Load().now()
		if !ok {
			f.askForTime(to)
			return
		}
		f.setDeadline(shardTimeMs)
	}

	f.send(to, f.newRequest(to))
}

// newRequest returns the request for an attempt. gRPC may still be sending that of an earlier attempt, so each needs its own copy.
func (f *frame) newRequest(to path) *pb.FrameRequest {
	return &pb.FrameRequest{
		Client: f.request.Client, Shard: f.request.Shard, Seq: f.request.Seq, AckUpTo: f.request.AckUpTo,
		DeadlineMs: f.request.DeadlineMs, Ops: f.request.Ops, Query: f.request.Query, TimeoutMs: f.request.TimeoutMs,
		Relay: to.relayed,
	}
}

// send starts an attempt. req has either the frame's operations, or none if it comes from askForTime.
func (f *frame) send(to path, req *pb.FrameRequest) {
	hasOps := len(req.Ops) > 0

	f.mu.Lock()
	f.generation++
	ended := f.ended
	generation := f.generation
	f.sent = hasOps
	f.mu.Unlock()

	if ended {
		return
	}

	err := f.batcher.conn.send(to.addr, req, func(resp *pb.FrameResponse, err error) {
		switch {
		case !f.endAttempt(generation):
		case err == nil && !hasOps:
			f.handleTime(to, resp)
		default:
			f.handleResponse(to, resp, err)
		}
	})
	if err != nil {
		if f.endAttempt(generation) {
			f.retry(err, 0)
		}
		return
	}

	f.scheduleLeaderCheck(to, generation)
}

// handleResponse acts on the result of an attempt: either a response or the error that ended its stream.
func (f *frame) handleResponse(to path, resp *pb.FrameResponse, err error) {
	f.batcher.conn.noteShardCount(resp.GetShards())
	switch {
	case IsAuthError(err):
		f.handleDenied(err)
	case errors.Is(err, errNotSent):
		f.batcher.conn.probe(to.addr)
		f.retry(err, 0)
	case err != nil:
		f.markMaybeReceived()
		f.retry(err, 0)
	case resp.Error != nil:
		f.handleRejection(to, resp)
	case len(resp.Results) != len(f.ops):
		f.fail(fmt.Errorf("%w: %d results for %d operations", ErrInternal, len(resp.Results), len(f.ops)))
	default:
		if to.relayed && !f.batcher.query {
			f.batcher.clock.Store(&shardClock{shardTimeMs: resp.ShardTimeMs, at: f.packedAt.Round(0)})
		}
		f.succeed(resp)
	}
}

// handleDenied fails a frame because the node rejected the stream's credential. The rejection applies only to this attempt, so the
// outcome of commands is unknown if an earlier attempt may have arrived.
func (f *frame) handleDenied(err error) {
	f.mu.Lock()
	if f.maybeReceived && !f.batcher.query {
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
	f.mu.Unlock()
	f.fail(err)
}

// handleRejection retries or fails a frame that the node has rejected as a whole.
func (f *frame) handleRejection(to path, resp *pb.FrameResponse) {
	// Retries keep the deadline that the first leader assigned. If each attempt got a new one, the shard could forget the frame's
	// results while a retry can still be executed.
	if resp.DeadlineMs != 0 {
		f.request.DeadlineMs = resp.DeadlineMs
	}

	err := errors.New(resp.Error.Message)
	retryAfter := time.Duration(resp.Error.RetryAfterMs) * time.Millisecond
	switch resp.Error.Reason {
	case pb.FrameError_REASON_NOT_LEADER:
		b := f.batcher
		if to.relayed { // the node cannot reach the leader either, or is too old to relay
			b.conn.avoid(to.addr)
			f.retry(err, 0)
			return
		}

		hint := resp.Error.LeaderHint
		hasNewLeader := hint != "" && hint != b.conn.routes.Load().leaders[b.shard]
		if hasNewLeader {
			b.conn.setLeader(b.shard, hint)
			f.retry(err, immediately)
			return
		}
		f.retry(err, 0)
	case pb.FrameError_REASON_UNKNOWN_OUTCOME:
		f.markMaybeReceived()
		f.retry(err, 0)
	case pb.FrameError_REASON_EXPIRED:
		f.handleExpired()
	case pb.FrameError_REASON_INVALID:
		f.fail(fmt.Errorf("%w: %w", ErrInvalid, err))
	case pb.FrameError_REASON_STALE:
		// The frame may have been executed, but its results are no longer in the window.
		f.fail(fmt.Errorf("%w: %w", ErrOutcomeUnknown, err))
	case pb.FrameError_REASON_OVERLOADED:
		f.retry(overloadError{err, retryAfter}, retryAfter)
	default: // window full, unavailable
		f.retry(err, retryAfter)
	}
}

// handleExpired fails a frame whose deadline has passed. The shard looks in the client window before it checks the deadline, so no
// earlier attempt was executed. One without a deadline may still be in transit, however.
func (f *frame) handleExpired() {
	f.batcher.clock.Store(nil) // the deadline may have come from it

	f.mu.Lock()
	kind := ErrUnavailable
	if f.sentUnbounded {
		kind = ErrOutcomeUnknown
	}
	f.mu.Unlock()

	f.fail(fmt.Errorf("%w: not executed in time", kind))
}

// markMaybeReceived records that a leader may have received the attempt that has just ended.
func (f *frame) markMaybeReceived() {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.sent {
		f.maybeReceived = true
		f.sentUnbounded = f.sentUnbounded || f.request.DeadlineMs == 0
	}
}

// immediately, passed to retry, skips the backoff and the refresh because the new leader is already known.
const immediately = -1

// retry resends the frame in the background after an attempt has failed with err, or gives up if time has run out. It first backs
// off for at least minDelay and refreshes the routes, unless minDelay is the constant immediately.
func (f *frame) retry(err error, minDelay time.Duration) {
	f.mu.Lock()
	f.lastErr = err
	f.sent = false
	f.rerouted = f.rerouted || minDelay <= 0
	f.mu.Unlock()

	f.retries++
	c := f.batcher.conn
	if time.Now().After(f.retryDeadline) || c.ctx.Err() != nil {
		c.goroutines.Go(f.giveUp) // on a new goroutine, because the caller may hold batcher.mu
		return
	}

	c.goroutines.Go(func() {
		if minDelay != immediately {
			backoff := sleep.Backoff{Min: 10 * time.Millisecond, Max: 250 * time.Millisecond, Jitter: 0.5}
			if sleep.For(c.ctx, max(backoff.Delay(f.retries-1), minDelay)) != nil {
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

// giveUp fails the frame because time has run out or the Conn was closed. It does nothing if the frame has already ended.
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
		err = errors.New("timed out waiting for a response")
	}

	switch {
	case f.batcher.conn.ctx.Err() != nil && !maybeReceived:
		err = ErrClosed
	case maybeReceived && !f.batcher.query:
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	default:
		err = unavailableAfter(err)
	}

	f.release()
	f.failOps(err)
}

// succeed completes the frame and delivers each operation's result.
func (f *frame) succeed(resp *pb.FrameResponse) {
	if !f.close() {
		return
	}

	for i, o := range f.ops {
		o.mu.Lock()
		o.index = resp.Index
		o.shardTimeMs = resp.ShardTimeMs
		o.forwarded = resp.Results[i].Forwarded
		if o.forwarded != nil {
			o.index = o.forwarded.Index
			o.shardTimeMs = o.forwarded.ShardTimeMs
		}
		o.mu.Unlock()

		o.finish(resp.Results[i], nil)
	}
}

// fail ends the frame and fails its operations, unless it has already ended.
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

// close marks the frame as ended and releases it. It returns false if the frame had already ended.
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

// release removes an ended frame from its batcher. Later frames may then acknowledge it, and the next one may be sent.
func (f *frame) release() {
	f.mu.Lock()
	if f.leaderCheckTimer != nil {
		f.leaderCheckTimer.Stop()
	}
	rerouted := f.rerouted
	f.mu.Unlock()

	b := f.batcher
	b.mu.Lock()
	defer b.mu.Unlock()

	f.timeoutTimer.Stop()
	delete(b.inflight, f.seq)

	// Time spent finding the leader does not predict the latency of later frames, so it stays out of the average.
	if !rerouted {
		b.avgFrameLatency += (time.Since(f.packedAt) - b.avgFrameLatency) / 8
	}

	b.signal()
}

const (
	// timeQueryTimeout is how long a relay may take to get the shard time from the leader.
	timeQueryTimeout = 3 * time.Second
	// maxShardTimeLag is how far the shard time of a query can be behind the leader's clock.
	maxShardTimeLag = 250 * time.Millisecond
	// maxClockAge is how long a shardClock is used. The estimate can be ahead by as much, which nodes tolerate as clock skew.
	maxClockAge = 5 * time.Second
)

// askForTime starts an attempt that only asks a relay for the shard time. It has no effect, so if the shard has no leader, the frame
// still fails with ErrUnavailable.
func (f *frame) askForTime(to path) {
	f.send(to, &pb.FrameRequest{
		Client: f.request.Client, Shard: f.request.Shard, TimeoutMs: uint32(timeQueryTimeout.Milliseconds()),
		Query: true, Relay: true,
	})
}

// handleTime acts on the response to askForTime.
func (f *frame) handleTime(to path, resp *pb.FrameResponse) {
	switch {
	case resp.Error == nil:
		f.setDeadline(resp.ShardTimeMs)
		f.retry(nil, immediately)
	case resp.Error.Reason == pb.FrameError_REASON_INVALID: // the node is too old to relay, but may be the leader
		f.send(to, f.newRequest(to))
	default:
		f.handleRejection(to, resp)
	}
}

// setDeadline gives the frame a deadline, given the current shard time.
func (f *frame) setDeadline(shardTimeMs int64) {
	remaining := max(time.Until(f.retryDeadline), 0)
	f.request.DeadlineMs = shardTimeMs + (remaining + maxShardTimeLag).Milliseconds()
}

// shardClock estimates the shard time from a recent response, which saves busy clients the round trip of askForTime.
type shardClock struct {
	shardTimeMs int64
	// at is no later than the frame's execution. It has no monotonic reading, because that clock stops while a machine is suspended.
	at time.Time
}

// now returns the estimate, or false if c is nil or too old.
func (c *shardClock) now() (shardTimeMs int64, ok bool) {
	if c == nil {
		return 0, false
	}

	age := time.Since(c.at)
	return c.shardTimeMs + age.Milliseconds(), age >= 0 && age < maxClockAge
}
