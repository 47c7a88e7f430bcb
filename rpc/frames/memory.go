package frames

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// The memory for frames has two limits. If a stream uses more than its share, the server stops reading from it, and
// gRPC's flow control slows down the client. If all streams together use too much, new frames are refused at once. A
// frame counts with the memory for its operations until it is answered, and then with its answer until that is sent.
const (
	// maxStreamMemory is enough for all frames that an SDK sends to eight shards at the same time.
	maxStreamMemory = 32 << 20
	maxMemory       = 256 << 20
	// opMemory is roughly the memory for an operation in addition to its request, and resultMemory that for a result in
	// addition to its content.
	opMemory     = 1 << 10
	resultMemory = 128
	// stallTimeout is how long a client may leave an answer unread. After that its stream ends, and its memory is
	// released.
	stallTimeout = 15 * time.Second
)

var errStalled = status.Error(codes.ResourceExhausted, "the client does not read the answers of this stream")

func requestMemory(q *pb.PackedFrame) int64 {
	// Unknown fields count twice, because they are also copied.
	n := opMemory*(1+len(q.Ops)) + len(q.Client) + 2*len(q.ProtoReflect().GetUnknown())
	for _, o := range q.Ops {
		n += len(o)
	}
	return int64(n)
}

func answerMemory(r *pb.FrameResponse) int64 {
	n := resultMemory * (1 + len(r.Results))
	for _, o := range r.Results {
		n += len(o.Response) + len(o.Message)
	}
	return int64(n)
}

// addMemory adds n bytes, which may be negative, to the memory in use by the stream and by the node. It returns the
// node's total.
func (x *stream) addMemory(n int64) (all int64) {
	if x.memory.Add(n) < maxStreamMemory && n < 0 {
		select {
		case x.freed <- struct{}{}:
		default:
		}
	}
	return x.s.memory.Add(n)
}

// share waits until the stream uses less than its share of memory. It returns false if the stream ends first.
func (x *stream) share() bool {
	for x.memory.Load() >= maxStreamMemory {
		select {
		case <-x.freed:
		case <-x.ctx.Done():
			return false
		}
	}
	return true
}
