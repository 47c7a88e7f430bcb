// Package frames serves the streams of SDKs. A stream transports frames. Each frame has operations of one client for
// one shard, whose leader executes them together and exactly once.
package frames

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Server serves the streams of a node.
type Server struct {
	node      serve.Node
	types     *serve.Table
	metrics   *Metrics
	tracer    *tracing.Tracer
	closing   <-chan struct{} // closed when streams must end
	streams   sync.WaitGroup  // readers and writers of all streams
	budget    *budget.Budget
	workPool  sync.Pool // of *work
	replyPool sync.Pool // of *reply
	readOnly  readOnlyLimiter
}

// New returns a server. After closing is closed, each stream ends when all its frames are answered.
func New(n serve.Node, types *serve.Table, b *budget.Budget, m *Metrics, t *tracing.Tracer, closing <-chan struct{}) *Server {
	return &Server{node: n, types: types, budget: b, metrics: m, tracer: t, closing: closing, readOnly: readOnlyLimiter{fullAt: make(map[uint32]time.Time)}}
}

// Wait waits until all streams have ended.
func (s *Server) Wait() { s.streams.Wait() }

const (
	// maxFrames is the maximum number of frames of a stream that are not answered yet. When it is reached, the server
	// stops reading from the stream.
	maxFrames = 512
	// maxConcurrentOps is the maximum number of operations of a frame that are completed in other groups at the same time.
	maxConcurrentOps = 64
	// defaultFrameTimeout and maxFrameTimeout are the default and the maximum time that a frame may wait, in
	// milliseconds.
	defaultFrameTimeout = 10_000
	maxFrameTimeout     = fsm.MaxDeadline
	// maxSkew is how far the clock of the node that set a frame's deadline may be ahead, in milliseconds.
	maxSkew = 10_000
)

// stream is the stream of an SDK.
type stream struct {
	server    *Server
	ctx       context.Context
	principal *access.Principal
	account   access.Account
	inflight  chan struct{} // one slot for each frame whose answer was not sent yet
	queries   sync.WaitGroup
	mu        sync.Mutex
	queue     []*reply
	ended     bool
	wake      chan struct{}

	memory atomic.Int64  // memory for its frames, in bytes
	claim  *budget.Claim // has the same memory
	freed  chan struct{} // signals that memory has decreased

	owner     uint64 // of its frames; only for the reader
	scratchOp pb.Op  // reused by the reader for each operation
}

func newStream(ctx context.Context, s *Server) *stream {
	account := access.AccountOf(ctx)
	return &stream{
		server: s, ctx: ctx, principal: access.From(ctx), account: account, claim: s.budget.Begin(account),
		inflight: make(chan struct{}, maxFrames), wake: make(chan struct{}, 1), freed: make(chan struct{}, 1),
	}
}

// Frames implements the gRPC service. It returns when the writer is done or when an answer waits for too long. In the
// latter case Recv and Send of the reader and the writer fail because the stream has ended.
func (s *Server) Frames(st grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]) error {
	ctx, cancel := context.WithCancelCause(st.Context())
	defer cancel(nil)

	if err := st.SendHeader(nil); err != nil { // SDKs take a refusal without headers as proof that no frame was executed
		return err
	}

	x := newStream(ctx, s)
	written := make(chan struct{})
	stalled := make(chan struct{})

	s.streams.Go(func() {
		defer func() {
			x.queries.Wait()
			<-written
			x.claim.End()
		}()
		cancel(x.read(st))
	})

	s.streams.Go(func() {
		defer close(written)
		defer x.end()
		x.write(st, stalled)
	})

	select {
	case <-written:
		var refusal *serve.Failure
		if errors.As(context.Cause(ctx), &refusal) {
			return refusal
		}
		return nil
	case <-stalled:
		return errStalled
	}
}

// read receives frames until the client closes the stream or sends an invalid message. Shards still finish the frames
// that they have received.
func (x *stream) read(st grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]) error {
	for x.waitForMemory() {
		q := &pb.PackedFrame{}
		if err := st.RecvMsg(q); err != nil {
			return err
		}

		full := x.claim.Try(0)
		x.addMemory(requestMemory(q))

		select {
		case x.inflight <- struct{}{}:
		case <-x.ctx.Done():
			x.addMemory(-requestMemory(q))
			return nil
		}

		if err := cmp.Or(x.principal.Quota.Enter(len(q.Ops)), full); err != nil { // answer leaves the quota
			x.reject(q, pb.FrameError_REASON_OVERLOADED, err.Error())
			continue
		}
		x.handleFrame(q)
	}

	return nil
}

// write sends answers until the stream ends, or until the node shuts down and all frames are answered. It closes
// stalled when an answer has waited for too long.
func (x *stream) write(st grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse], stalled chan<- struct{}) {
	late := time.AfterFunc(stallTimeout, func() { close(stalled) })
	defer late.Stop()

	late.Stop()
	closing := x.server.closing
	for closing != nil || len(x.inflight) > 0 {
		select {
		case <-x.ctx.Done():
			return
		case <-closing:
			closing = nil
			continue
		case <-x.wake:
		}

		runtime.Gosched()
		x.mu.Lock()
		queue := x.queue
		x.queue = nil
		x.mu.Unlock()

		for i, r := range queue {
			late.Reset(stallTimeout)
			if st.Send(&r.FrameResponse) != nil || !late.Stop() {
				x.drop(queue[i:])
				return
			}

			x.addMemory(-responseMemory(&r.FrameResponse))
			x.server.releaseReply(r)
			<-x.inflight
		}
	}
}

// respond queues the answer to a frame.
func (x *stream) respond(q *pb.PackedFrame, r *reply) {
	x.principal.Quota.Leave(len(q.Ops))
	if t := x.server.node.Topology(); t != nil {
		r.Shards = uint32(len(t.Shards))
	}

	x.mu.Lock()
	defer x.mu.Unlock()

	if x.ended {
		x.addMemory(-requestMemory(q))
		return
	}

	x.addMemory(responseMemory(&r.FrameResponse) - requestMemory(q))
	x.queue = append(x.queue, r)

	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// end drops all queued and future answers.
func (x *stream) end() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.ended = true
	x.drop(x.queue)
	x.queue = nil
}

func (x *stream) drop(answers []*reply) {
	for _, r := range answers {
		x.addMemory(-responseMemory(&r.FrameResponse))
	}
}

func (x *stream) reject(q *pb.PackedFrame, reason pb.FrameError_Reason, message string) {
	e := &pb.FrameError{Reason: reason, Message: message}
	switch reason {
	case pb.FrameError_REASON_NOT_LEADER:
		e.LeaderHint = x.server.leaderAddr(q.Shard)
	case pb.FrameError_REASON_OVERLOADED:
		e.RetryAfterMs = uint32(serve.RetryAfter.Milliseconds())
	}

	x.server.metrics.countRejection(reason)
	x.respond(q, &reply{FrameResponse: pb.FrameResponse{Id: q.Id, Error: e, DeadlineMs: q.DeadlineMs}})
}

func (s *Server) leaderAddr(group uint32) string {
	id, _, ok := s.node.Leader(group)
	t := s.node.Topology()
	if !ok || t == nil {
		return ""
	}

	n, _ := t.Node(id)
	return n.GRPC
}

// handleFrame handles a frame without waiting for its result.
func (x *stream) handleFrame(q *pb.PackedFrame) {
	begin := time.Now()
	s := x.server

	if len(q.Client) != 16 || q.Shard == 0 || len(q.Ops) == 0 || len(q.Ops) > fsm.MaxOps ||
		(!q.Query && ([16]byte(q.Client) == [16]byte{} || q.Seq == 0 || q.AckUpTo >= q.Seq)) || q.TimeoutMs > maxFrameTimeout || tooLarge(q) {
		x.reject(q, pb.FrameError_REASON_INVALID, "malformed frame")
		return
	}

	replica, here := s.node.Replica(q.Shard)
	if !here || (!replica.IsLeader() && !(q.Query && inject.On(inject.FollowerReads))) {
		x.reject(q, pb.FrameError_REASON_NOT_LEADER, "this node does not lead the shard")
		return
	}

	if !q.Query && !x.admit(q, replica) {
		return
	}

	w := s.acquireWork(len(q.Ops))
	f := &w.frame
	f.Client = clientOf(q)
	f.Seq = q.Seq
	f.AckUpTo = q.AckUpTo
	f.Deadline = fsm.Time(q.DeadlineMs)

	for i, packed := range q.Ops {
		f.Calls[i] = x.prepare(w, i, packed, q)
	}

	x.scratchOp.Reset() // release the frame's memory, to which it refers
	if x.owner == 0 {   // the level of the cluster may have risen
		x.owner = serve.OwnerOf(s.node, x.principal)
	}

	f.Fingerprint = fingerprint(q)
	f.Owner = x.owner
	if q.Query {
		x.queries.Go(func() { x.handleQueries(q, w, replica, begin) })
		return
	}

	err := replica.ProposeAsync(w.callers.Context(x.ctx), f, func(out fsm.FrameOutcome, err error) { x.handleOutcome(q, w, out, err, begin) })
	if err != nil {
		x.rejectWithError(q, w, err)
	}
}

// clientOf returns the id under which the shard remembers a frame. SDKs choose random ids, which others cannot guess. The
// ids for idempotency keys can be computed, so frames must not reach them.
func clientOf(q *pb.PackedFrame) [16]byte {
	id := [16]byte(q.Client)
	if id == fsm.OneShot(id) || id == serve.PrivateClient(id) {
		id[0] = ^id[0]
	}
	return id
}

// tooLarge reports whether a frame is larger than SDKs send. It would block its shard for too long.
func tooLarge(q *pb.PackedFrame) bool {
	size := 0
	for _, o := range q.Ops {
		size += len(o)
	}
	return size > fsm.MaxFrameBytes
}

// admit sets the frame's deadline. It refuses frames that would not be executed in time, before any work is done for
// them.
func (x *stream) admit(q *pb.PackedFrame, replica serve.Replica) bool {
	now := int64(replica.Now())
	if q.DeadlineMs == 0 {
		timeout := q.TimeoutMs
		if timeout == 0 {
			timeout = defaultFrameTimeout
		}
		q.DeadlineMs = now + int64(timeout)
	}

	// Such a deadline is from before shard time was set back. The frame may have been executed, so the shard must see it. As an
	// expired one, it gets its results from the window, but is not executed.
	if q.DeadlineMs > now+fsm.MaxDeadline+maxSkew {
		q.DeadlineMs = 1
	}

	if replica.Overloaded() || (x.principal.ReadOnly() && !x.server.readOnly.allow(q.Shard)) {
		x.reject(q, pb.FrameError_REASON_OVERLOADED, fsm.ErrOverloaded.Error())
		return false
	}
	return true
}

// fingerprint returns a hash of the frame's operations, so that a frame number that is reused for other operations is
// noticed. This happens if an SDK's process is restored from a memory snapshot. It returns 0 for queries.
func fingerprint(q *pb.PackedFrame) uint64 {
	if q.Query {
		return 0
	}

	sum := uint64(len(q.Ops))
	for _, o := range q.Ops {
		sum = xxh3.HashSeed(o, sum)
	}
	return max(sum, 1)
}

func (x *stream) rejectWithError(q *pb.PackedFrame, w *work, err error) {
	reason := pb.FrameError_REASON_UNKNOWN_OUTCOME
	switch {
	case errors.Is(err, fsm.ErrNotLeader):
		reason = pb.FrameError_REASON_NOT_LEADER
	case errors.Is(err, fsm.ErrOverloaded), errors.Is(err, fsm.ErrDiskFull):
		reason = pb.FrameError_REASON_OVERLOADED
	case errors.Is(err, fsm.ErrClosed), errors.Is(err, fsm.ErrTooNew):
		reason = pb.FrameError_REASON_UNAVAILABLE
	}

	x.abandon(q, w, reason, err.Error())
}

var frameReasons = map[fsm.Code]pb.FrameError_Reason{
	fsm.Expired: pb.FrameError_REASON_EXPIRED, fsm.Stale: pb.FrameError_REASON_STALE,
	fsm.WindowFull: pb.FrameError_REASON_WINDOW_FULL, fsm.Exhausted: pb.FrameError_REASON_OVERLOADED,
	fsm.Conflict: pb.FrameError_REASON_INVALID, fsm.Restoring: pb.FrameError_REASON_UNAVAILABLE,
}

// handleOutcome handles the result of a frame. The group calls it, so it must not block.
func (x *stream) handleOutcome(q *pb.PackedFrame, w *work, out fsm.FrameOutcome, err error, begin time.Time) {
	if err != nil {
		x.rejectWithError(q, w, err)
		return
	}

	if q.Seq%32 == 0 && inject.On(inject.RefuseDone) {
		out.Code = fsm.Expired
	}

	if out.Code != fsm.OK {
		x.abandon(q, w, frameReasons[out.Code], out.Message)
		return
	}

	if len(out.Results) != len(w.ops) { // executed earlier, without a fingerprint
		x.abandon(q, w, pb.FrameError_REASON_INVALID, fmt.Sprintf("frame %d was already used for a different request", q.Seq))
		return
	}

	large, err := x.reserveResponse(out.Results)
	defer large.End()

	if err != nil { // the shard has the results for the retry
		x.abandon(q, w, pb.FrameError_REASON_UNKNOWN_OUTCOME, err.Error())
		return
	}

	r := x.server.acquireReply(len(w.ops), commandResultBytes)
	r.Id = q.Id
	r.Index = out.Index
	r.ShardTimeMs = int64(out.Time)
	r.DeadlineMs = q.DeadlineMs

	for i, result := range out.Results {
		w.ops[i].done = serve.Done{Result: result, At: out.Time, Replayed: out.Replayed}
	}

	if slices.ContainsFunc(out.Results, isMoved) {
		for i, result := range out.Results {
			w.ops[i].done.Body = bytes.Clone(result.Body) // the shard reuses this memory
		}

		x.completeAsync(q, w, r, begin, func(ctx context.Context) ([]int, error) {
			if err := x.server.forward(ctx, q, w); err != nil {
				return nil, err
			}
			return w.finish(ctx, r), nil
		})
		return
	}

	elsewhere := w.finish(x.ctx, r)
	if len(elsewhere) == 0 {
		x.server.recordResponse(q.Shard, w, r, begin)
		x.server.releaseWork(w)
		x.respond(q, r)
		return
	}

	x.completeAsync(q, w, r, begin, func(context.Context) ([]int, error) { return elsewhere, nil })
}

// completeAsync answers a frame in the background. unfinished returns the operations for carry.
//
// It continues even if the stream has ended, because operations that were started must be completed. The frame's memory
// is not reused, because later steps may still refer to it.
func (x *stream) completeAsync(q *pb.PackedFrame, w *work, r *reply, begin time.Time, unfinished func(context.Context) ([]int, error)) {
	go func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(x.ctx), serve.RequestTimeout)
		defer cancel()

		elsewhere, err := unfinished(ctx)
		if err != nil {
			x.abandon(q, w, pb.FrameError_REASON_UNKNOWN_OUTCOME, err.Error())
			return
		}

		claim := x.server.budget.Begin(x.account)
		defer claim.End()

		w.completeDeferred(budget.With(ctx, claim), elsewhere, r.Results, false)
		x.server.recordResponse(q.Shard, w, r, begin)
		x.respond(q, r)
	}()
}

// handleQueries answers a frame of queries. Queries for this shard run on a single view of it; the others are sent to the
// leaders of their shards.
func (x *stream) handleQueries(q *pb.PackedFrame, w *work, replica serve.Replica, begin time.Time) {
	timeout := serve.RequestTimeout
	if q.TimeoutMs != 0 {
		timeout = min(timeout, time.Duration(q.TimeoutMs)*time.Millisecond)
	}

	ctx, cancel := context.WithTimeout(x.ctx, timeout)
	defer cancel()

	lists, err := x.reserveLists(ctx, w)
	defer lists.End()

	if err != nil {
		x.rejectWithError(q, w, err)
		return
	}

	var calls []fsm.Call
	for _, call := range w.frame.Calls {
		if call.Type != 0 {
			calls = append(calls, call)
		}
	}

	var results []fsm.Result
	var applied fsm.Applied

	if len(calls) > 0 {
		if results, applied, err = replica.Query(w.callers.Context(ctx), calls); err != nil {
			if !fsm.Safe(err) {
				err = fsm.ErrClosed // queries have no effect, so a retry is safe
			}
			x.rejectWithError(q, w, err)
			return
		}
	}

	if lists == nil {
		answer, err := x.reserveResponse(results)
		defer answer.End()
		if err != nil {
			x.rejectWithError(q, w, err)
			return
		}
	}

	moved := slices.ContainsFunc(results, isMoved)
	for i := range w.ops {
		w.ops[i].done = serve.Done{Result: fsm.Result{Code: fsm.Skipped}, At: applied.Time}
		if w.frame.Calls[i].Type != 0 {
			w.ops[i].done.Result = results[0]
			results = results[1:]
		}
	}

	if moved {
		if err := x.server.forward(ctx, q, w); err != nil {
			x.abandon(q, w, pb.FrameError_REASON_UNAVAILABLE, err.Error())
			return
		}
	}

	r := x.server.acquireReply(len(w.ops), queryResultBytes)
	r.Id = q.Id
	r.Index = applied.Index
	r.ShardTimeMs = int64(applied.Time)

	elsewhere := w.finish(x.ctx, r)
	if len(elsewhere) > 0 {
		carried := x.server.budget.Begin(x.account)
		defer carried.End()
		w.completeDeferred(budget.With(ctx, carried), elsewhere, r.Results, true)
	}

	x.server.recordResponse(q.Shard, w, r, begin)
	if len(elsewhere) == 0 && !moved {
		x.server.releaseWork(w)
	}

	x.respond(q, r)
}
