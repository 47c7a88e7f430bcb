package frames

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Frames are subject to two memory limits. If a stream holds more than maxStreamMemory, the server stops reading from it, and
// gRPC's flow control applies backpressure to the client. If a principal has used up its fair share of the node's budget, its new
// frames are rejected immediately. A frame is charged for its request until the response is queued, and then for the response
// until that is sent.
const (
	// maxStreamMemory is the memory limit of one stream, in bytes. It is enough for all frames that an SDK sends to eight shards at the
	// same time.
	maxStreamMemory = 32 << 20
	// opMemory and resultMemory estimate the overhead of one operation and of one result, in bytes, on top of their contents.
	opMemory     = 1 << 10
	resultMemory = 128
	// responseCopies is how many copies of the results exist in memory while a response is being built.
	responseCopies = 3
	// relayCopies is how many copies of the operations exist in memory while a frame is being relayed.
	relayCopies = 3
	// stallTimeout is how long a client may leave a response unread before its stream is closed and its memory released.
	stallTimeout = 15 * time.Second
)

var errStalled = status.Error(codes.ResourceExhausted, "the client is not reading the responses on this stream")

// requestMemory estimates the bytes that a frame holds while it is being executed.
func requestMemory(req *pb.PackedFrame) int64 {
	// Unknown fields count twice, because they are also copied.
	n := opMemory*(1+len(req.Ops)) + len(req.Client) + 2*len(req.ProtoReflect().GetUnknown())
	copies := 1
	if req.Relay {
		copies = relayCopies
	}

	for _, o := range req.Ops {
		n += copies * len(o)
	}
	return int64(n)
}

// responseMemory estimates the bytes that a queued response holds.
func responseMemory(resp *pb.FrameResponse) int64 {
	n := resultMemory * (1 + len(resp.Results))
	for _, o := range resp.Results {
		n += len(o.Response) + len(o.Message)
	}
	return int64(n)
}

// addMemory adds n bytes, which may be negative, to the memory in use by the stream and by its principal.
func (s *stream) addMemory(n int64) {
	total := s.memory.Add(n)
	if total < maxStreamMemory && total-n >= maxStreamMemory {
		s.freed.Signal()
	}

	s.reservation.ForceReserve(n)
}

// reserveLists reserves memory for the response to a frame that contains list queries, waiting if the budget is full. The caller
// must release the reservation, even after an error. The reservation is nil if the frame has no list queries.
func (s *stream) reserveLists(ctx context.Context, w *work) (*budget.Reservation, error) {
	if !w.hasList() {
		return nil, nil
	}
	reservation := s.server.budget.NewReservation(s.account)

	// The last list query may start just below the result limit and add a whole page to it.
	return reservation, reservation.Reserve(ctx, responseCopies*(fsm.MaxResultBytes+serve.MaxPageBytes))
}

// hasList reports whether a frame contains a list query.
func (w *work) hasList() bool {
	for i := range w.ops {
		if o := &w.ops[i]; o.err == nil && o.dataType.IsList(o.method) {
			return true
		}
	}
	return false
}

// listQueryLimiter is a semaphore for a frame's concurrent list queries, each of which can return a whole page of results.
type listQueryLimiter struct {
	reservation *budget.Reservation
	reserved    chan struct{} // one concurrency slot, whose memory reserveLists has reserved
	extra       chan struct{} // more slots, usable only while the budget has memory to spare
}

func newListQueryLimiter(reservation *budget.Reservation) listQueryLimiter {
	const maxExtra = 3
	return listQueryLimiter{reservation: reservation, reserved: make(chan struct{}, 1), extra: make(chan struct{}, maxExtra)}
}

// acquire waits for a concurrency slot. It never waits for the budget, because frames that already hold memory could deadlock there.
func (p listQueryLimiter) acquire() (release func()) {
	const pageMemory = responseCopies * serve.MaxPageBytes

	select {
	case p.reserved <- struct{}{}:
		return func() { <-p.reserved }
	case p.extra <- struct{}{}:
	}

	if p.reservation.TryReserve(pageMemory) == nil {
		return func() {
			p.reservation.ForceReserve(-pageMemory)
			<-p.extra
		}
	}

	// The budget is full, so fall back to waiting for the reserved slot.
	p.reserved <- struct{}{}
	<-p.extra
	return func() { <-p.reserved }
}

// reserveResponse reserves memory for encoding the results of commands, or of queries other than lists. It fails instead of waiting,
// because the results are already in memory. The caller must release the reservation, which is nil if the results are small.
func (s *stream) reserveResponse(results []fsm.Result) (*budget.Reservation, error) {
	var size int64
	for _, r := range results {
		size += int64(len(r.Body))
	}

	if size <= budget.MaxSmallReservation {
		return nil, nil
	}

	reservation := s.server.budget.NewReservation(s.account)
	return reservation, reservation.TryReserve(responseCopies * size)
}

// waitForMemory blocks until the stream holds less than maxStreamMemory. It returns false if the stream ends first.
func (s *stream) waitForMemory() bool {
	for s.memory.Load() >= maxStreamMemory {
		select {
		case <-s.freed:
		case <-s.ctx.Done():
			return false
		}
	}
	return true
}
