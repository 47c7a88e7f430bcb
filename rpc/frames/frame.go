package frames

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// handleFrame validates a frame and starts executing it. It runs on the stream's reader goroutine and does not wait for the result.
func (s *stream) handleFrame(req *pb.PackedFrame) {
	start := time.Now()

	if err := validateFrame(req); err != nil {
		s.reject(req, pb.FrameError_REASON_INVALID, err.Error())
		return
	}

	// Only the leader may execute a frame. Other nodes relay it, or reject it with a leader hint for the client.
	replica, ok := s.server.node.Replica(req.Shard)
	mayExecute := ok && (replica.IsLeader() || (req.Query && inject.On(inject.FollowerReads)))
	switch {
	case !mayExecute && !s.server.mayRelay(req):
		s.reject(req, pb.FrameError_REASON_NOT_LEADER, "this node does not lead the shard")
		return
	case req.Query:
	case mayExecute && !s.admit(req, replica):
		return
	case !mayExecute && !s.admitRelayed(req):
		return
	}

	w := s.server.acquireWork(len(req.Ops))
	f := &w.frame
	f.Client = clientOf(req)
	f.Seq = req.Seq
	f.AckUpTo = req.AckUpTo
	f.Deadline = fsm.Time(req.DeadlineMs)

	for i, packed := range req.Ops {
		f.Calls[i] = s.prepare(w, i, packed, req)
	}

	s.scratchOp.Reset() // it refers to the frame's memory, which the stream must not keep alive

	// serve.OwnerOf returns 0 until the cluster's feature level supports frame owners. The level can rise while the stream is open, so a
	// result of 0 is not cached.
	if s.owner == 0 {
		s.owner = serve.OwnerOf(s.server.node, s.principal)
	}

	f.Fingerprint = fingerprint(req)
	f.Owner = s.owner

	switch {
	case req.Query && mayExecute:
		s.startQueries(req, w, replica, start)
	case req.Query:
		s.handlers.Go(func() { s.handleQueries(req, w, remoteShard{node: s.server.node, id: req.Shard}, start) })
	case mayExecute:
		onOutcome := func(out fsm.FrameOutcome, err error) { s.handleOutcome(req, w, out, err, start) }
		if err := replica.ProposeAsync(w.callers.Context(s.ctx), f, onOutcome); err != nil {
			s.rejectWithError(req, w, err)
		}
	default:
		s.handlers.Go(func() { s.relayCommands(req, w, start) })
	}
}

// clientOf returns the client ID under which the shard stores a frame's results. SDKs pick random IDs, which others cannot guess.
// The IDs derived from idempotency keys are predictable, however, so an ID of that form is remapped. Otherwise a malicious client
// could read or overwrite another client's idempotency record.
func clientOf(req *pb.PackedFrame) [16]byte {
	id := [16]byte(req.Client)
	if id == fsm.OneShotClientID(id) || id == serve.ScopedClientID(id) {
		id[0] = ^id[0]
	}
	return id
}

// validateFrame checks the envelope of a frame. Its operations are checked one by one in prepare.
func validateFrame(req *pb.PackedFrame) error {
	size := 0
	for _, o := range req.Ops {
		size += len(o)
	}

	// A larger frame would block its shard for too long. Only a single operation cannot be divided.
	maxBytes := fsm.MaxBatchBytes
	if len(req.Ops) == 1 {
		maxBytes = fsm.MaxFrameBytes
	}

	asksForTime := req.Query && req.Relay
	switch {
	case len(req.Client) != clientIDBytes:
		return fmt.Errorf("malformed frame: the client ID has %d bytes, but must have %d", len(req.Client), clientIDBytes)
	case req.Shard == 0:
		return errors.New("malformed frame: the shard is not set")
	case len(req.Ops) == 0 && !asksForTime:
		return errors.New("malformed frame: it has no operations")
	case len(req.Ops) > fsm.MaxOps:
		return fmt.Errorf("malformed frame: it has %d operations, at most %d are allowed", len(req.Ops), fsm.MaxOps)
	case size > maxBytes:
		return fmt.Errorf("malformed frame: its operations have %d bytes, at most %d are allowed", size, maxBytes)
	case req.TimeoutMs > maxFrameTimeout:
		return fmt.Errorf("malformed frame: the timeout is %d ms, at most %d ms are allowed", req.TimeoutMs, maxFrameTimeout)
	}

	if req.Query {
		return nil
	}

	// Commands need an identity under which the shard can recognize a retry.
	switch {
	case [16]byte(req.Client) == [16]byte{}:
		return errors.New("malformed frame: commands need a non-zero client ID")
	case req.Seq == 0:
		return errors.New("malformed frame: commands need a sequence number of at least 1")
	case req.AckUpTo >= req.Seq:
		return fmt.Errorf("malformed frame: ack_up_to (%d) must be less than seq (%d)", req.AckUpTo, req.Seq)
	}
	return nil
}

// admit assigns a deadline to a frame of commands and applies admission control. If the shard is overloaded, or a read-only
// principal is over its rate limit, admit rejects the frame before any work is spent on it and returns false.
func (s *stream) admit(req *pb.PackedFrame, replica serve.Replica) bool {
	now := replica.Now()
	if req.DeadlineMs == 0 {
		timeout := cmp.Or(req.TimeoutMs, defaultFrameTimeout)
		req.DeadlineMs = int64(now) + int64(timeout)
	}
	if isTooFarAhead(req.DeadlineMs, now) {
		req.DeadlineMs = expiredDeadline
	}

	shouldShed := replica.Overloaded() || (s.principal.ReadOnly() && !s.server.readOnly.allow(req.Shard, 1))
	if shouldShed {
		s.reject(req, pb.FrameError_REASON_OVERLOADED, fsm.ErrOverloaded.Error())
		return false
	}
	return true
}

// expiredDeadline is a deadline that has always passed. A shard returns the stored results of such a frame, but never executes it.
const expiredDeadline = 1

// isTooFarAhead reports whether a deadline must have been assigned before shard time was reset. The frame may have been executed, so
// the shard must still see it, with expiredDeadline.
func isTooFarAhead(deadlineMs int64, now fsm.Time) bool {
	return deadlineMs > int64(now)+fsm.MaxDeadline+maxSkew
}

// fingerprint hashes a frame's operations, so that the shard can detect a sequence number that is reused for different ones. That
// happens when a client process is restored from a memory snapshot. The result is 0, meaning no fingerprint, only for queries.
func fingerprint(req *pb.PackedFrame) uint64 {
	if req.Query {
		return 0
	}

	sum := uint64(len(req.Ops))
	for _, o := range req.Ops {
		sum = xxh3.HashSeed(o, sum)
	}
	return max(sum, 1)
}

// rejectWithError rejects a frame that could not be proposed or queried. The outcome is reported as unknown, unless the error proves that
// the frame was not executed.
func (s *stream) rejectWithError(req *pb.PackedFrame, w *work, err error) {
	reason := pb.FrameError_REASON_UNKNOWN_OUTCOME
	switch {
	case errors.Is(err, fsm.ErrNotLeader):
		reason = pb.FrameError_REASON_NOT_LEADER
	case errors.Is(err, fsm.ErrOverloaded), errors.Is(err, fsm.ErrDiskFull):
		reason = pb.FrameError_REASON_OVERLOADED
	case errors.Is(err, fsm.ErrClosed), errors.Is(err, fsm.ErrTooNew):
		reason = pb.FrameError_REASON_UNAVAILABLE
	}

	s.abandon(req, w, reason, err.Error())
}

// frameReasons maps the state machine's codes for a rejected frame to the reasons on the wire.
var frameReasons = map[fsm.Code]pb.FrameError_Reason{
	fsm.Expired:    pb.FrameError_REASON_EXPIRED,
	fsm.Stale:      pb.FrameError_REASON_STALE,
	fsm.WindowFull: pb.FrameError_REASON_WINDOW_FULL,
	fsm.Exhausted:  pb.FrameError_REASON_OVERLOADED,
	fsm.Conflict:   pb.FrameError_REASON_INVALID,
	fsm.Restoring:  pb.FrameError_REASON_UNAVAILABLE,
}

// handleOutcome turns the outcome of a proposed frame into a response. It is the shard's callback, so it must not block.
func (s *stream) handleOutcome(req *pb.PackedFrame, w *work, out fsm.FrameOutcome, err error, start time.Time) {
	if err != nil {
		s.rejectWithError(req, w, err)
		return
	}

	if req.Seq%32 == 0 && inject.On(inject.RejectExecuted) {
		out.Code = fsm.Expired
	}

	if out.Code != fsm.OK {
		s.abandon(req, w, frameReasons[out.Code], out.Message)
		return
	}

	// Results that were stored without a fingerprint may belong to a different frame with the same sequence number.
	if len(out.Results) != len(w.ops) {
		s.abandon(req, w, pb.FrameError_REASON_INVALID, fmt.Sprintf("frame %d was already used for a different request", req.Seq))
		return
	}

	reservation, err := s.reserveResponse(out.Results)
	defer reservation.Release()
	if err != nil { // the frame was executed, and a retry will get the stored results
		s.abandon(req, w, pb.FrameError_REASON_UNKNOWN_OUTCOME, err.Error())
		return
	}

	r := s.server.acquireReply(len(w.ops), commandResultBytes)
	r.Id = req.Id
	r.Index = out.Index
	r.ShardTimeMs = int64(out.Time)
	r.DeadlineMs = req.DeadlineMs

	for i, result := range out.Results {
		w.ops[i].done = serve.StepResult{Result: result, ExecutedAt: out.Time, Replayed: out.Replayed}
	}

	// Operations that a split has moved must be forwarded. That can block, so it happens in the background.
	if slices.ContainsFunc(out.Results, isMoved) {
		for i, result := range out.Results {
			w.ops[i].done.Body = bytes.Clone(result.Body) // the shard reuses this memory
		}

		s.completeAsync(req, w, r, start, func(ctx context.Context) ([]int, error) {
			if err := s.server.forward(ctx, req, w); err != nil {
				return nil, err
			}
			return w.finish(ctx, r), nil
		})
		return
	}

	deferred := w.finish(s.ctx, r)
	if len(deferred) == 0 {
		s.server.recordResponse(req.Shard, w, r, start)
		s.server.releaseWork(w)
		s.respond(req, r)
		return
	}

	s.completeAsync(req, w, r, start, func(context.Context) ([]int, error) { return deferred, nil })
}

// completeAsync completes a frame of commands on a new goroutine and responds to it. finish runs first, and returns the indexes
// of the operations for completeDeferred.
//
// The goroutine continues even if the stream ends, because operations that have started must run to completion. w does not go
// back to the pool, because later steps may still refer to it.
func (s *stream) completeAsync(req *pb.PackedFrame, w *work, r *reply, start time.Time, finish func(context.Context) ([]int, error)) {
	go func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(s.ctx), serve.RequestTimeout)
		defer cancel()

		deferred, err := finish(ctx)
		if err != nil {
			s.abandon(req, w, pb.FrameError_REASON_UNKNOWN_OUTCOME, err.Error())
			return
		}

		reservation := s.server.budget.NewReservation(s.account)
		defer reservation.Release()

		w.completeDeferred(budget.NewContext(ctx, reservation), deferred, r.Results, false)
		s.server.recordResponse(req.Shard, w, r, start)
		s.respond(req, r)
	}()
}
