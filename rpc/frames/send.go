package frames

import (
	"sync/atomic"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// gRPC buffers 64 KiB of outgoing messages per stream, and a send blocks only while that buffer is full. A sender keeps an upper bound
// of its contents, so that a shard's callback can send a response itself, without waking the stream's writer, and still cannot be
// blocked by a client that does not read. All sizes are in bytes.
const (
	// maxBuffered is the bound up to which a send is known not to block.
	maxBuffered = 32 << 10
	// markInterval is how much is sent between two messages whose release by gRPC is tracked. Tracking all would be too slow.
	markInterval = 8 << 10
	// maxSmallResponse is the largest response that is sent from a callback or tracked here. Package rpc tracks large ones.
	maxSmallResponse = 4 << 10
	// messagePrefix is what gRPC adds to each message.
	messagePrefix = 5
)

// sender sends the responses of a stream. Only one goroutine at a time may use it.
type sender struct {
	stream grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]

	// Offsets in the sequence of all responses.
	sent    int64        // the end of the last response
	marked  int64        // the end of the last tracked response
	flushed atomic.Int64 // everything before it has left gRPC's buffer
}

// isCheap reports whether sending resp is quick and cannot block.
func (s *sender) isCheap(resp *pb.FrameResponse) bool {
	return s.sent-s.flushed.Load() < maxBuffered && codec.Size(resp) <= maxSmallResponse
}

// send passes a response to gRPC, which has encoded it when send returns.
func (s *sender) send(resp *pb.FrameResponse) error {
	size := codec.Size(resp)
	s.sent += int64(messagePrefix + size)
	if s.sent-s.marked < markInterval || size > maxSmallResponse {
		return s.stream.Send(resp)
	}

	end := s.sent
	s.marked = end
	return s.stream.SendMsg(codec.Tracked{Message: resp, Released: func() { s.flushed.Store(end) }})
}
