package frames

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The memory for frames has two limits. If a stream uses more than maxStreamMemory, the server stops reading from it, and
// gRPC's flow control slows down the client. If a principal uses its share of the node's budget, its new frames are refused
// at once. A frame counts with the memory for its operations until it is answered, and then with its answer until that is sent.
const (
	// maxStreamMemory is enough for all frames that an SDK sends to eight shards at the same time.
	maxStreamMemory = 32 << 20
	// opMemory is roughly the memory for an operation in addition to its request, and resultMemory that for a result in
	// addition to its content.
	opMemory     = 1 << 10
	resultMemory = 128
	// responseCopies is how often the results of queries are in memory while their answer is built.
	responseCopies = 3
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

func responseMemory(r *pb.FrameResponse) int64 {
	n := resultMemory * (1 + len(r.Results))
	for _, o := range r.Results {
		n += len(o.Response) + len(o.Message)
	}
	return int64(n)
}

// addMemory adds n bytes, which may be negative, to the memory in use by the stream and by its principal.
func (x *stream) addMemory(n int64) {
	if x.memory.Add(n) < maxStreamMemory && n < 0 {
		select {
		case x.freed <- struct{}{}:
		default:
		}
	}

	x.claim.Add(n)
}

// reserveLists waits until there is room for the answer to a frame with lists. The caller must end the claim, which is nil
// for other frames.
func (x *stream) reserveLists(ctx context.Context, w *work) (*budget.Claim, error) {
	if !slices.ContainsFunc(w.ops, func(o op) bool { return o.err == nil && o.dataType.IsList(o.method) }) {
		return nil, nil
	}
	claim := x.server.budget.Begin(x.account)

	// The last list that is answered may begin just before the limit.
	return claim, claim.Reserve(ctx, responseCopies*(fsm.MaxResultBytes+serve.MaxPageBytes))
}

// listPages limits the lists of a frame that are completed at the same time, because each of them can return a whole page.
type listPages struct {
	claim *budget.Claim
	// reserved is the slot that reserveLists has paid for. The extra ones are used only while the budget has room for them.
	reserved, extra chan struct{}
}

func newListPages(claim *budget.Claim) listPages {
	const maxExtra = 3
	return listPages{claim: claim, reserved: make(chan struct{}, 1), extra: make(chan struct{}, maxExtra)}
}

// acquire waits for a slot. It never waits for the budget, where frames that already hold memory would wait for each other.
func (p listPages) acquire() (release func()) {
	const pageMemory = responseCopies * serve.MaxPageBytes

	select {
	case p.reserved <- struct{}{}:
		return func() { <-p.reserved }
	case p.extra <- struct{}{}:
	}

	if p.claim.Try(pageMemory) == nil {
		return func() {
			p.claim.Add(-pageMemory)
			<-p.extra
		}
	}

	p.reserved <- struct{}{}
	<-p.extra
	return func() { <-p.reserved }
}

// reserveResponse counts the memory for encoding the results of commands and of other queries. The caller must end the claim, which is nil if
// they are small. It does not wait, because the results are in memory already.
func (x *stream) reserveResponse(results []fsm.Result) (*budget.Claim, error) {
	var size int64
	for _, r := range results {
		size += int64(len(r.Body))
	}

	if size <= budget.Small {
		return nil, nil
	}

	claim := x.server.budget.Begin(x.account)
	return claim, claim.Try(responseCopies * size)
}

// waitForMemory waits until the stream uses less than its share of memory. It returns false if the stream ends first.
func (x *stream) waitForMemory() bool {
	for x.memory.Load() >= maxStreamMemory {
		select {
		case <-x.freed:
		case <-x.ctx.Done():
			return false
		}
	}
	return true
}
