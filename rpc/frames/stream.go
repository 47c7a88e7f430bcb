package frames

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Server serves the frame streams of one node. It is safe for concurrent use.
type Server struct {
	node      serve.Node
	types     *serve.Table
	metrics   *Metrics
	tracer    *tracing.Tracer
	closing   <-chan struct{} // closed when the node shuts down
	streams   sync.WaitGroup  // readers and writers of all streams
	budget    *budget.Budget
	workPool  sync.Pool // of *work
	replyPool sync.Pool // of *reply
	readOnly  readOnlyLimiter
}

// New returns a Server. Once closing is closed, each stream ends as soon as it has responded to all frames that it has read.
func New(n serve.Node, types *serve.Table, b *budget.Budget, m *Metrics, t *tracing.Tracer, closing <-chan struct{}) *Server {
	return &Server{
		node:     n,
		types:    types,
		budget:   b,
		metrics:  m,
		tracer:   t,
		closing:  closing,
		readOnly: readOnlyLimiter{fullAt: make(map[uint32]time.Time)},
	}
}

// Wait waits until all streams have ended.
func (srv *Server) Wait() { srv.streams.Wait() }

const (
	// maxFrames is the maximum number of frames in flight on a stream. At the limit the server stops reading, and gRPC's flow
	// control pushes back on the client.
	maxFrames = 512
	// maxConcurrentOps limits how many operations of one frame are forwarded or completed in other Raft groups at the same time.
	maxConcurrentOps = 64
	// defaultFrameTimeout and maxFrameTimeout are the default and the maximum of a frame's timeout, in milliseconds.
	defaultFrameTimeout = 10_000
	maxFrameTimeout     = fsm.MaxDeadline
	// maxSkew is the tolerated clock skew, in milliseconds: a frame's deadline may have been set by a node whose clock is this far ahead.
	maxSkew = 10_000
	// clientIDBytes is the length of a client ID.
	clientIDBytes = 16
)

// stream is the server's state for one SDK stream.
type stream struct {
	server    *Server
	ctx       context.Context
	principal *access.Principal
	account   access.Account
	inflight  chan struct{}  // semaphore with one element for each frame whose response has not been sent
	handlers  sync.WaitGroup // frames of queries and relayed frames that are in progress
	wake      sleep.Wakeup   // wakes the writer

	memory      atomic.Int64        // bytes held by the stream's requests and responses
	reservation *budget.Reservation // charges the same bytes to the node's budget
	freed       sleep.Wakeup        // wakes the reader when memory has dropped below maxStreamMemory

	// Used only by the reader.
	owner     uint64 // cached value for fsm.Frame.Owner
	scratchOp pb.Op  // reused to decode each operation

	mu       sync.Mutex
	sender   sender   // belongs to the writer while writing is set
	writing  bool     // the writer is sending responses, or has yet to send the first
	queue    []*reply // responses that wait for the writer
	draining bool     // the node is shutting down, and the writer waits for the last response
	ended    bool     // the writer has exited, so responses are dropped
}

func newStream(ctx context.Context, srv *Server) *stream {
	account := access.AccountOf(ctx)
	return &stream{
		server:      srv,
		ctx:         ctx,
		principal:   access.From(ctx),
		account:     account,
		reservation: srv.budget.NewReservation(account),
		inflight:    make(chan struct{}, maxFrames),
		wake:        sleep.NewWakeup(),
		freed:       sleep.NewWakeup(),
		writing:     true,
	}
}

// Frames implements the Frames method of the Data service. It returns when the writer exits, or with ResourceExhausted if the
// client leaves a response unread for stallTimeout. Returning closes the gRPC stream, which unblocks the reader and the writer.
func (srv *Server) Frames(st grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]) error {
	ctx, cancel := context.WithCancelCause(st.Context())
	defer cancel(nil)

	// Send the headers before reading any frame: SDKs take a rejection without headers as proof that no frame was executed.
	if err := st.SendHeader(nil); err != nil {
		return err
	}

	s := newStream(ctx, srv)
	s.sender.stream = st
	writerDone := make(chan struct{})
	stalled := make(chan struct{})

	srv.streams.Go(func() {
		defer func() {
			s.handlers.Wait()
			<-writerDone
			s.reservation.Release()
		}()
		cancel(s.read(st))
	})

	srv.streams.Go(func() {
		defer close(writerDone)
		defer s.end()
		s.write(stalled)
	})

	select {
	case <-writerDone:
		var failure *serve.StatusError
		if errors.As(context.Cause(ctx), &failure) {
			return failure
		}
		return nil
	case <-stalled:
		return errStalled
	}
}

// read receives and dispatches frames until the stream ends or a message cannot be received. Frames that were already proposed
// are still executed.
func (s *stream) read(st grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]) error {
	for s.waitForMemory() {
		req := &pb.PackedFrame{}
		if err := st.RecvMsg(req); err != nil {
			return err
		}

		// Check the budget before charging this frame to it.
		budgetErr := s.reservation.TryReserve(0)
		s.addMemory(requestMemory(req))

		select {
		case s.inflight <- struct{}{}:
		case <-s.ctx.Done():
			s.addMemory(-requestMemory(req))
			return nil
		}

		// Quota.Enter counts the operations even when it returns an error, so respond always calls Quota.Leave.
		quotaErr := s.principal.Quota.Enter(len(req.Ops))
		if err := cmp.Or(quotaErr, budgetErr); err != nil {
			s.reject(req, pb.FrameError_REASON_OVERLOADED, err.Error())
			continue
		}
		s.handleFrame(req)
	}

	return nil
}

// write sends responses until the stream ends, or until the node is shutting down and no frame is in flight. It closes stalled
// if sending one response takes longer than stallTimeout.
func (s *stream) write(stalled chan<- struct{}) {
	stallTimer := time.AfterFunc(stallTimeout, func() { close(stalled) })
	stallTimer.Stop() // it runs only during Send
	defer stallTimer.Stop()

	// Once shutdown begins, closing is set to nil and the loop continues only while frames are in flight.
	closing := s.server.closing
	for closing != nil || len(s.inflight) > 0 {
		select {
		case <-s.ctx.Done():
			return
		case <-closing:
			closing = nil
			s.mu.Lock()
			s.draining = true
			s.mu.Unlock()
			continue
		case <-s.wake:
		}

		s.mu.Lock()
		queue := s.queue
		s.queue = nil
		s.writing = true
		s.mu.Unlock()

		for i, r := range queue {
			stallTimer.Reset(stallTimeout)
			if err := s.sender.send(&r.FrameResponse); err != nil {
				s.drop(queue[i:])
				return
			}
			if !stallTimer.Stop() { // the timer has fired, so Frames is closing the stream
				s.drop(queue[i:])
				return
			}

			s.addMemory(-responseMemory(&r.FrameResponse))
			s.server.releaseReply(r)
			<-s.inflight
		}

		s.mu.Lock()
		s.writing = false
		s.mu.Unlock()
	}
}

// respond sends or queues the response to a frame, and releases the frame's quota and request memory. It must be called exactly once for
// each dispatched frame. It does not block.
func (s *stream) respond(req *pb.PackedFrame, r *reply) {
	s.principal.Quota.Leave(len(req.Ops))

	// The shard count lets the client notice a split.
	if t := s.server.node.Topology(); t != nil {
		r.Shards = uint32(len(t.Shards))
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if s.ended {
		s.addMemory(-requestMemory(req))
		return
	}

	isWriterIdle := !s.writing && len(s.queue) == 0 && !s.draining
	if r.Error == nil && isWriterIdle && s.sender.isCheap(&r.FrameResponse) {
		_ = s.sender.send(&r.FrameResponse) // after a failure, gRPC cancels the stream's context
		s.addMemory(-requestMemory(req))
		s.server.releaseReply(r)
		<-s.inflight
		return
	}

	s.addMemory(responseMemory(&r.FrameResponse) - requestMemory(req))
	s.queue = append(s.queue, r)

	s.wake.Signal()
}

// end drops all queued responses and makes respond drop future ones.
func (s *stream) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	s.drop(s.queue)
	s.queue = nil
}

// drop releases the memory of responses that will not be sent.
func (s *stream) drop(replies []*reply) {
	for _, r := range replies {
		s.addMemory(-responseMemory(&r.FrameResponse))
	}
}

// reject responds to a frame with an error for the frame as a whole.
func (s *stream) reject(req *pb.PackedFrame, reason pb.FrameError_Reason, message string) {
	e := &pb.FrameError{Reason: reason, Message: message}
	switch reason {
	case pb.FrameError_REASON_NOT_LEADER:
		e.LeaderHint = s.server.leaderAddr(req.Shard)
	case pb.FrameError_REASON_OVERLOADED:
		e.RetryAfterMs = uint32(serve.RetryAfter.Milliseconds())
	}

	s.server.metrics.countRejection(reason)
	s.respond(req, &reply{FrameResponse: pb.FrameResponse{Id: req.Id, Error: e, DeadlineMs: req.DeadlineMs}})
}

// leaderAddr returns the gRPC address of a group's leader, or "" if it is not known.
func (srv *Server) leaderAddr(group uint32) string {
	id, _, ok := srv.node.Leader(group)
	t := srv.node.Topology()
	if !ok || t == nil {
		return ""
	}

	n, _ := t.Node(id)
	return n.GRPC
}
