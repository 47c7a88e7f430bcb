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

// op is an operation of a frame that is being executed.
type op struct {
	dataType *serve.Operations // nil for an unknown data type
	method   uint32
	batch    serve.Batch
	err      error      // why it was refused before it was proposed
	done     serve.Done // result of its call

	forwarded  *pb.Forwarded // set if another shard executed it
	forwardErr error         // why that shard got a placeholder instead

	trace *tracing.Request // nil unless it is traced
}

// Expected size of the result of a check and of the answer to a query. Larger ones only cost an allocation.
const (
	commandResultBytes = 96
	queryResultBytes   = 224
)

// prepare returns the call for an operation. Operations that are refused or need other shards become a placeholder.
func (x *stream) prepare(w *work, i int, packed []byte, q *pb.PackedFrame) (call fsm.Call) {
	o := &w.ops[i]
	in := &x.scratchOp // reused; only its request is referenced after this call
	in.Reset()
	if err := codec.Unmarshal(packed, in); err != nil {
		o.err = serve.Invalidf("malformed operation: %v", err)
		return fsm.Noop()
	}

	o.method = in.Method
	if o.dataType = x.server.types.Type(in.Type); o.dataType == nil {
		o.err = serve.Invalidf("no data type %d", in.Type)
		return fsm.Noop()
	}

	if o.err = o.dataType.Authorize(x.principal, in.Method, in.Request); o.err != nil {
		return fsm.Noop()
	}
	if x.server.tracer != nil && in.Traceparent != "" {
		w.startSpan(x.server.tracer, o, in.Traceparent)
	}

	o.batch = w.batchOf(o.dataType)
	if call, o.err = o.batch.Prepare(i, in.Method, in.Request, serve.Who{Frame: q, Index: i, Principal: x.principal}); o.err != nil {
		return fsm.Noop()
	}

	if x.account.Public && !q.Query {
		if o.err = o.dataType.CheckPublicWrite(x.ctx, call); o.err != nil {
			return fsm.Noop()
		}
	}
	return call
}

// finish adds the results to the reply and returns the operations that must still be completed by carry.
func (w *work) finish(ctx context.Context, r *reply) (elsewhere []int) {
	for i := range w.ops {
		o := &w.ops[i]
		d := w.ops[i].done
		r.Results[i].Forwarded = o.forwarded

		if o.err != nil {
			o.err = o.clientError(ctx, d, o.err)
			setError(r.Results[i], o.rejection(d))
			continue
		}

		begin := len(r.buf)
		buf, later, err := o.batch.Finish(r.buf, i, d)
		switch {
		case later:
			o.done.Body = bytes.Clone(d.Body) // the shard reuses this memory
			elsewhere = append(elsewhere, i)
		case err != nil && d.Code == fsm.Skipped && o.forwardErr != nil:
			setError(r.Results[i], o.forwardErr)
		case err != nil:
			setError(r.Results[i], o.clientError(ctx, d, err))
		default:
			r.buf = buf
			r.Results[i].Response = buf[begin:len(buf):len(buf)]
		}
	}

	return elsewhere
}

// rejection returns the error of an operation that was refused before it was proposed. If the frame is a retry, the
// operation may have been accepted and executed the first time.
func (o *op) rejection(d serve.Done) error {
	if d.Code != fsm.Skipped && !errors.Is(o.err, fsm.ErrOutcomeUnknown) {
		return fmt.Errorf("%w: it was accepted at the first attempt but is refused now: %s", fsm.ErrOutcomeUnknown, o.err.Error())
	}
	return o.err
}

// clientError reports a denial, and returns the error for the client. The first attempt of a frame may have had more grants,
// and its result does not show what was then executed in other shards.
func (o *op) clientError(ctx context.Context, d serve.Done, err error) error {
	if !serve.IsDenial(err) {
		return err
	}

	o.dataType.Denied(ctx, o.method, err)
	if d.Replayed {
		return fmt.Errorf("%w: the retry was denied: %s", fsm.ErrOutcomeUnknown, err.Error())
	}
	return err
}

var errFrameFull = fsm.Errorf(fsm.Exhausted, "%s", fsm.FrameFull)

// completeDeferred completes operations that take time or need other shards, several at a time, and adds their results. These count
// against the claim in ctx from the moment that they are built. For a query, the caller must have called reserveLists.
//
// As in a shard, queries fail with errFrameFull once the results have reached fsm.MaxResultBytes, and the SDK repeats them.
func (w *work) completeDeferred(ctx context.Context, which []int, results []*pb.OpResult, isQuery bool) {
	var running sync.WaitGroup
	var size atomic.Int64
	claim := budget.From(ctx)
	slots := make(chan struct{}, maxConcurrentOps)
	pages := newListPages(claim)

	for _, i := range which {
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

			m, err := o.batch.Complete(o.trace.Callers().Context(ctx), i, o.done)
			setResult(results[i], m, o.clientError(ctx, o.done, err))
			claim.Add(int64(len(results[i].Response)))
			size.Add(int64(len(results[i].Response)))
		})
	}
	running.Wait()
}

func setResult(r *pb.OpResult, m proto.Message, err error) {
	if err == nil {
		r.Response, err = codec.Marshal(m)
	}

	if err != nil {
		r.Response = nil
		setError(r, err)
	}
}

func setError(r *pb.OpResult, err error) {
	k := serve.KindOf(err)
	r.Code, r.Message, r.Reason, r.Holder = uint32(k.FrameCode()), err.Error(), k.Reason, serve.HolderOf(err)
}
