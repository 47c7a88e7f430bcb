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

	"github.com/holdfastdb/holdfast/internal/sleep"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// streamMemory is for the goroutines and small buffers of a stream, in bytes.
	streamMemory = 32 << 10
	// streamWindow is how many bytes gRPC buffers for a stream from which nothing reads. It grants more for a large
	// message that is being read.
	streamWindow = 64 << 10
	// largeMessage is the size in bytes from which a message of a stream is counted until it has left the node.
	largeMessage = 16 << 10
	// maxUnsent is how many counted messages gRPC may hold for a stream. Small ones fit into streamMemory.
	maxUnsent = 8
	// messageWait is how long a large message waits for room, and messagePause the time between its attempts.
	messageWait, messagePause = time.Minute, 100 * time.Millisecond
)

// budgetedStream is an interceptor that counts the memory of all streams, also if a library serves them. Streams of
// frames count their requests and unsent answers themselves.
func (s *Server) budgetedStream(service any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	ctx := st.Context()
	if isCompressed(ctx) {
		if info.IsClientStream { // an idle stream would have to keep room for the largest message
			return serve.StatusOf(serve.Invalidf("the messages of this stream must not be compressed"))
		}
		sendUncompressed(ctx) // before the handler can send the headers
	}

	claim := s.budget.Begin(access.AccountOf(ctx))
	needed := streamMemory + headerMemory(ctx)
	if info.IsClientStream {
		needed += streamWindow
	}

	if err := claim.TryLasting(needed); err != nil {
		claim.End()
		return serve.StatusOf(err)
	}

	if info.IsClientStream {
		defer intakeOf(ctx).watch(claim)()
	}

	counted := &countedStream{ServerStream: st, claim: claim, info: info, unsent: make(chan struct{}, maxUnsent)}
	defer counted.end()
	return handle(service, counted)
}

type countedStream struct {
	grpc.ServerStream
	claim *budget.Claim
	info  *grpc.StreamServerInfo
	held  int64 // for the last message that was received

	unsent    chan struct{} // one slot for each counted message that gRPC holds
	untracked atomic.Bool   // gRPC does not report when the last message is gone
	endClaim  atomic.Value  // a func(), when the handler has returned
}

// end ends the claim when the client can no longer keep the stream by not reading its last messages.
func (s *countedStream) end() {
	if s.Context().Err() != nil {
		s.claim.End()
		return
	}
	s.endClaim.Store(endWhenGone(s.Context(), s.claim))
	s.endIfSent()
}

func (s *countedStream) endIfSent() {
	if end, ok := s.endClaim.Load().(func()); ok && len(s.unsent) == 0 && !s.untracked.Load() {
		end()
	}
}

func (s *countedStream) isFrames() bool { return s.info.FullMethod == pb.Data_Frames_FullMethodName }

// RecvMsg implements grpc.ServerStream. A message counts until the next one is asked for.
func (s *countedStream) RecvMsg(m any) error {
	q := codec.Target{Message: m}
	if !s.info.IsClientStream {
		return receive(budget.With(s.Context(), s.claim), s.ServerStream.RecvMsg, q)
	}

	s.claim.Add(-s.held)
	s.held = 0
	if s.isFrames() { // valid frames need not be read twice
		q.Unseen = 2 * fsm.MaxFrameBytes
	}

	q.Admit = s.admit
	return decodeRequest(s.ServerStream.RecvMsg, q)
}

func (s *countedStream) admit(_, decoded int64) error {
	err := s.claim.Try(decoded)
	if err == nil {
		s.held = decoded
	}
	return err
}

// SendMsg implements grpc.ServerStream. A message counts until it has left the node.
func (s *countedStream) SendMsg(m any) error {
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

	select {
	case s.unsent <- struct{}{}:
	case <-s.Context().Done():
		return status.FromContextError(s.Context().Err()).Err()
	}

	uncount, err := s.count(size)
	released := sync.OnceFunc(func() {
		uncount()
		<-s.unsent
		s.endIfSent()
	})

	if err == nil {
		err = s.ServerStream.SendMsg(codec.Tracked{Message: message, Released: released})
	}
	if err != nil {
		released()
	}
	return err
}

// count counts a message of the given size until uncount is called, or until the stream is gone.
func (s *countedStream) count(size int64) (uncount func(), _ error) {
	if size < largeMessage {
		return func() {}, nil
	}

	claim := s.claim.Sibling()
	if s.isFrames() { // the answer is counted until now, and later frames are refused if there is no room
		claim.Add(size)
	} else if err := waitForRoom(s.Context(), claim, 2*size); err != nil {
		return claim.End, serve.StatusOf(err)
	}
	return endWhenGone(s.Context(), claim), nil
}

// waitForRoom is like Reserve, but waits longer. One change of a flag can have a large message for thousands of streams,
// which must take turns. They share its content, so they hold little meanwhile.
func waitForRoom(ctx context.Context, claim *budget.Claim, n int64) error {
	for begun := time.Now(); ; {
		err := claim.Reserve(ctx, n)
		if !errors.Is(err, budget.ErrFull) || time.Since(begun) > messageWait || sleep.For(ctx, messagePause) != nil {
			return err
		}
	}
}
