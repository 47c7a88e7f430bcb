package frames

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// op is the state of one operation while its frame is being executed.
type op struct {
	dataType *serve.Operations // nil for an unknown data type
	method   uint32
	batch    serve.Batch
	err      error            // why the operation was rejected before the proposal
	done     serve.StepResult // result of its call

	forwarded  *pb.Forwarded // set if another shard executed it
	forwardErr error         // why a no-op was forwarded in its place

	trace *tracing.Request // nil unless it is traced
}

// Typical sizes of one encoded result, for presizing buffers. A larger result only costs an allocation.
const (
	commandResultBytes = 96
	queryResultBytes   = 224
)

// prepare decodes and authorizes operation i of a frame, and returns its call for the state machine. If the operation is rejected
// or runs only in other shards, the call is a no-op that keeps its position in the frame.
func (s *stream) prepare(w *work, i int, packed []byte, req *pb.PackedFrame) (call fsm.Call) {
	o := &w.ops[i]
	in := &s.scratchOp // reused; only its request is referenced after this call
	in.Reset()
	if err := codec.Unmarshal(packed, in); err != nil {
		o.err = serve.Invalidf("malformed operation: %v", err)
		return fsm.Noop()
	}

	o.method = in.Method
	o.dataType = s.server.types.Type(in.Type)
	if o.dataType == nil {
		o.err = serve.Invalidf("no data type %d", in.Type)
		return fsm.Noop()
	}

	if o.err = o.dataType.Authorize(s.principal, in.Method, in.Request); o.err != nil {
		return fsm.Noop()
	}
	if s.server.tracer != nil && in.Traceparent != "" {
		w.startSpan(s.server.tracer, o, in.Traceparent)
	}

	o.batch = w.batchOf(o.dataType)
	who := serve.RequestIdentity{Frame: req, Index: i, Principal: s.principal}
	if call, o.err = o.batch.Prepare(i, in.Method, in.Request, who); o.err != nil {
		return fsm.Noop()
	}

	if s.account.Public && !req.Query {
		if o.err = o.dataType.CheckPublicWrite(s.ctx, call); o.err != nil {
			return fsm.Noop()
		}
	}
	return call
}

// finish encodes the operations' results into the reply. It returns the indexes of the operations that still need completeDeferred.
func (w *work) finish(ctx context.Context, r *reply) (deferred []int) {
	for i := range w.ops {
		o := &w.ops[i]
		done := w.ops[i].done
		r.Results[i].Forwarded = o.forwarded

		if o.err != nil {
			o.err = o.clientError(ctx, done, o.err)
			setError(r.Results[i], o.rejection(done))
			continue
		}

		offset := len(r.buf)
		buf, isDeferred, err := o.batch.FastPath(r.buf, i, done)
		switch {
		case isDeferred:
			o.done.Body = bytes.Clone(done.Body) // the shard reuses this memory
			deferred = append(deferred, i)
		case err != nil && done.Code == fsm.Skipped && o.forwardErr != nil:
			setError(r.Results[i], o.forwardErr)
		case err != nil:
			setError(r.Results[i], o.clientError(ctx, done, err))
		default:
			r.buf = buf
			r.Results[i].Response = buf[offset:len(buf):len(buf)]
		}
	}

	return deferred
}

// rejection returns the error for an operation that this attempt rejected before the proposal. Its call was a no-op, so any result
// other than fsm.Skipped comes from an earlier attempt that accepted the operation. In that case the operation may have succeeded, so its
// outcome is reported as unknown.
func (o *op) rejection(done serve.StepResult) error {
	if done.Code != fsm.Skipped && !errors.Is(o.err, fsm.ErrOutcomeUnknown) {
		return fmt.Errorf("%w: the first attempt was accepted, but the retry was rejected: %s", fsm.ErrOutcomeUnknown, o.err.Error())
	}
	return o.err
}

// clientError returns the error to send to the client, and reports err to the data type if it is an access denial. A denial in a
// retry becomes an unknown outcome: the first attempt may have had more permissions, and the stored result does not show what that
// attempt then executed in other shards.
func (o *op) clientError(ctx context.Context, done serve.StepResult, err error) error {
	if !serve.IsDenial(err) {
		return err
	}

	o.dataType.ReportDenial(ctx, o.method, err)
	if done.Replayed {
		return fmt.Errorf("%w: the retry was denied: %s", fsm.ErrOutcomeUnknown, err.Error())
	}
	return err
}

var errFrameFull = fsm.Errorf(fsm.Exhausted, "%s", fsm.FrameFull)

// completeDeferred concurrently completes the operations that are slow or need other shards, and fills in their results. Each
// result is charged to the reservation in ctx as soon as it is built. For queries, the caller must have called reserveLists.
//
// As in a shard, the remaining queries fail with errFrameFull once the results reach fsm.MaxResultBytes, and the SDK resubmits them.
func (w *work) completeDeferred(ctx context.Context, indexes []int, results []*pb.OpResult, isQuery bool) {
	var running sync.WaitGroup
	var size atomic.Int64
	reservation := budget.FromContext(ctx)
	slots := make(chan struct{}, maxConcurrentOps)
	pages := newListQueryLimiter(reservation)

	for _, i := range indexes {
		o := &w.ops[i]
		isList := isQuery && o.dataType.IsList(o.method)

		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			if isList {
				defer pages.acquire()()
			}
			if isQuery && size.Load() >= fsm.MaxResultBytes {
				setError(results[i], errFrameFull)
				return
			}

			m, err := o.batch.SlowPath(o.trace.ParentSpans().Context(ctx), i, o.done)
			setResult(results[i], m, o.clientError(ctx, o.done, err))
			reservation.ForceReserve(int64(len(results[i].Response)))
			size.Add(int64(len(results[i].Response)))
		})
	}
	running.Wait()
}

// setResult stores the encoding of m in result, or an error if err is not nil or m cannot be encoded.
func setResult(result *pb.OpResult, m proto.Message, err error) {
	if err == nil {
		result.Response, err = codec.Marshal(m)
	}

	if err != nil {
		result.Response = nil
		setError(result, err)
	}
}

// setError stores err in result.
func setError(result *pb.OpResult, err error) {
	kind := serve.KindOf(err)
	result.Code = uint32(kind.FrameCode())
	result.Message = err.Error()
	result.Reason = kind.Reason
	result.Holder = serve.HolderOf(err)
}
