package rpc

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// streamMemory is the fixed charge, in bytes, for a stream's goroutines and small buffers.
	streamMemory = 32 << 10
	// streamWindow is the flow control window: how many bytes gRPC buffers for a stream that is not being read. gRPC extends
	// it while a large message is being read.
	streamWindow = 64 << 10
	// largeMessage is the size, in bytes, at which an outgoing message is charged separately until it has been sent.
	largeMessage = 16 << 10
	// maxUnsent limits how many unsent messages gRPC may hold for one stream. It counts only tracked messages: those whose release gRPC
	// reports (codec.Tracked). The memory of small messages is covered by streamMemory.
	maxUnsent = 8
	// messageWait is how long a large outgoing message waits for memory, retrying every messageRetryInterval.
	messageWait          = time.Minute
	messageRetryInterval = 100 * time.Millisecond
)

// budgetedStream is an interceptor that charges every stream to the budget, including streams that a library serves. Frame
// streams do further accounting of their requests and pending responses in rpc/frames.
func (s *Server) budgetedStream(service any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	ctx := st.Context()
	if isCompressed(ctx) {
		if info.IsClientStream { // an idle stream would have to reserve memory for the largest possible message
			return serve.StatusOf(serve.Invalidf("the messages of this stream must not be compressed"))
		}
		sendUncompressed(ctx) // before the handler can send the headers
	}

	reservation := s.budget.NewReservation(access.AccountOf(ctx))
	needed := streamMemory + headerMemory(ctx)
	if info.IsClientStream {
		needed += streamWindow
	}

	if err := reservation.TryReserveLongLived(needed); err != nil {
		reservation.Release()
		return serve.StatusOf(err)
	}

	if info.IsClientStream {
		untrack := recvTrackerOf(ctx).track(reservation)
		defer untrack()
	}

	counted := &accountedStream{ServerStream: st, reservation: reservation, info: info, unsent: make(chan struct{}, maxUnsent)}
	defer counted.end()
	return handle(service, counted)
}

// accountedStream charges a stream's messages to the budget, in both directions.
type accountedStream struct {
	grpc.ServerStream
	reservation *budget.Reservation
	info        *grpc.StreamServerInfo
	held        int64 // bytes charged for the last received message; used only by RecvMsg

	unsent             chan struct{} // semaphore with one slot for each tracked message that gRPC holds
	untracked          atomic.Bool   // the last message was sent untracked, so gRPC will not report its release
	releaseReservation atomic.Value  // a func() that releases the reservation; set once the handler has returned
}

// end is called when the handler returns. A client can keep the stream in memory by not reading its last messages, so the reservation is
// released only once they are sent or gRPC has dropped the call.
func (s *accountedStream) end() {
	if s.Context().Err() != nil {
		s.reservation.Release()
		return
	}

	s.releaseReservation.Store(releaseWhenCallDropped(s.Context(), s.reservation))
	s.releaseIfSent()
}

// releaseIfSent releases the reservation if the handler has returned and all messages are known to have been sent.
func (s *accountedStream) releaseIfSent() {
	if end, ok := s.releaseReservation.Load().(func()); ok && len(s.unsent) == 0 && !s.untracked.Load() {
		end()
	}
}

func (s *accountedStream) isFrames() bool { return s.info.FullMethod == pb.Data_Frames_FullMethodName }

// RecvMsg implements grpc.ServerStream. A message stays charged until the next call of RecvMsg.
func (s *accountedStream) RecvMsg(m any) error {
	target := codec.Target{Message: m}
	if !s.info.IsClientStream {
		return receive(budget.NewContext(s.Context(), s.reservation), s.ServerStream.RecvMsg, target)
	}

	s.reservation.ForceReserve(-s.held)
	s.held = 0
	if s.isFrames() { // skip the size estimate for valid frames, which would mean parsing them twice
		target.AdmitThreshold = 2 * fsm.MaxBatchBytes
	}

	target.Admit = s.admit
	return decodeRequest(s.ServerStream.RecvMsg, target)
}

// admit charges for an incoming message before it is decoded.
func (s *accountedStream) admit(_, decoded int64) error {
	err := s.reservation.TryReserve(decoded)
	if err == nil {
		s.held = decoded
	}
	return err
}

// SendMsg implements grpc.ServerStream. A message stays charged until it has been sent.
func (s *accountedStream) SendMsg(m any) error {
	message, ok := m.(proto.Message)
	var size int64
	if ok {
		size = int64(codec.Size(message))
	}

	untracked := !ok || (s.isFrames() && size < largeMessage) // tracking would slow down frames
	s.untracked.Store(untracked)
	if untracked {
		return s.ServerStream.SendMsg(m)
	}

	// Apply backpressure if the client is not reading.
	select {
	case s.unsent <- struct{}{}:
	case <-s.Context().Done():
		return status.FromContextError(s.Context().Err()).Err()
	}

	releaseMemory, err := s.reserveOutgoing(size)
	released := sync.OnceFunc(func() {
		releaseMemory()
		<-s.unsent
		s.releaseIfSent()
	})

	if err == nil {
		err = s.ServerStream.SendMsg(codec.Tracked{Message: message, Released: released})
	}
	if err != nil {
		released()
	}
	return err
}

// reserveOutgoing reserves memory for an outgoing message until release is called or gRPC drops the stream. The caller must call release even if
// there is an error.
func (s *accountedStream) reserveOutgoing(size int64) (release func(), _ error) {
	if size < largeMessage {
		return func() {}, nil
	}

	reservation := s.reservation.Sibling()
	if s.isFrames() {
		// rpc/frames has been accounting for this response so far, so it need not wait for memory. Later frames are rejected if memory
		// runs out.
		reservation.ForceReserve(size)
	} else if err := reserveWithRetry(s.Context(), reservation, 2*size); err != nil {
		return reservation.Release, serve.StatusOf(err)
	}
	return releaseWhenCallDropped(s.Context(), reservation), nil
}

// reserveWithRetry is like Reservation.Reserve, but keeps trying for messageWait. A single flag change can produce a large message
// for thousands of streams, which cannot all be encoded at once. Waiting is cheap, because the streams share the message.
func reserveWithRetry(ctx context.Context, reservation *budget.Reservation, n int64) error {
	start := time.Now()
	for {
		err := reservation.Reserve(ctx, n)
		if !errors.Is(err, budget.ErrFull) {
			return err
		}

		if time.Since(start) > messageWait {
			return err
		}
		if sleep.For(ctx, messageRetryInterval) != nil {
			return err
		}
	}
}
