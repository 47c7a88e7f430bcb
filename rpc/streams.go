package rpc

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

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
	// messageWait is how long such a message waits for room, and messagePause the time between its attempts.
	messageWait, messagePause = time.Minute, 100 * time.Millisecond
)

// budgetedStream is an interceptor that counts the memory of all streams, also if a library serves them. Streams of
// frames count their messages themselves.
func (s *Server) budgetedStream(service any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	ctx := st.Context()
	if info.IsClientStream && isCompressed(ctx) { // an idle stream would have to keep room for the largest message
		return serve.StatusOf(serve.Invalidf("the messages of this stream must not be compressed"))
	}
	claim, needed := s.budget.Begin(access.From(ctx).Share()), streamMemory+headerMemory(ctx)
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
	counted := &countedStream{ServerStream: st, claim: claim, info: info}
	defer counted.end()
	return handle(service, counted)
}

// end ends the claim, unless the client can keep the stream by not reading its last messages.
func (s *countedStream) end() {
	if s.sent.Load() && s.Context().Err() == nil {
		endWhenGone(s.Context(), s.claim)
		return
	}
	s.claim.End()
}

type countedStream struct {
	grpc.ServerStream
	claim *budget.Claim
	sent  atomic.Bool
	info  *grpc.StreamServerInfo
	held  int64 // for the last message that was received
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

// SendMsg implements grpc.ServerStream. A large message counts until it has left the node.
func (s *countedStream) SendMsg(m any) error {
	s.sent.Store(true)
	message, ok := m.(proto.Message)
	if s.isFrames() || !ok {
		return s.ServerStream.SendMsg(m)
	}
	size := int64(codec.Size(message))
	if size < largeMessage {
		return s.ServerStream.SendMsg(m)
	}
	claim := s.claim.Sibling()
	if err := waitForRoom(s.Context(), claim, 2*size); err != nil {
		claim.End()
		return serve.StatusOf(err)
	}
	answer := endAfterSending(s.Context(), claim, message)
	err := s.ServerStream.SendMsg(answer)
	if tracked, ok := answer.(codec.Tracked); ok && err != nil {
		tracked.Released()
	}
	return err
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
