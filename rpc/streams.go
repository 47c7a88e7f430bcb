package rpc

import (
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// streamMemory is for the goroutines and small buffers of a stream, in bytes.
const streamMemory = 32 << 10

// budgetedStream is an interceptor that counts the memory of all streams, including those of libraries. Streams of
// frames count their messages themselves.
func (s *Server) budgetedStream(service any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	ctx := st.Context()
	if info.IsClientStream && isCompressed(ctx) { // an idle stream would have to keep room for the largest message
		return serve.StatusOf(serve.Invalidf("the messages of this stream must not be compressed"))
	}
	share := access.From(ctx).Share()
	claim := s.budget.Begin(share)
	defer claim.End()
	if err := claim.Try(streamMemory + headerMemory(ctx)); err != nil {
		return serve.StatusOf(err)
	}
	if c := connectionOf(ctx); c != nil && info.IsClientStream {
		defer c.intake.Load().watch(s.budget, share)()
	}
	return handle(service, &countedStream{ServerStream: st, budget: s.budget, share: share, claim: claim, info: info})
}

type countedStream struct {
	grpc.ServerStream
	budget *budget.Budget
	share  string
	claim  *budget.Claim
	info   *grpc.StreamServerInfo
	held   int64 // for the last message that was received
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
	message, ok := m.(proto.Message)
	if s.isFrames() || !ok {
		return s.ServerStream.SendMsg(m)
	}
	size := int64(codec.Size(message))
	if size < largeAnswer {
		return s.ServerStream.SendMsg(m)
	}
	claim := s.budget.Begin(s.share)
	claim.Add(size) // it is in memory already
	if err := claim.Reserve(s.Context(), size); err != nil {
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
