package serve

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Type returns the operations of the data type with the given ID, or nil if there is no such type.
func (t *Table) Type(id uint32) *Operations { return t.types[id] }

// OpName returns an operation's name for use as a metric label. All unknown operation numbers map to "unknown", so that clients
// cannot inflate the label's cardinality.
func (ops *Operations) OpName(number uint32) string {
	if name, ok := ops.names[number]; ok {
		return name
	}
	return "unknown"
}

// Authorize returns an error if p may not execute an operation in a frame. It must be called before Batch.Prepare. It
// only decodes the request if p's grants are restricted to certain names.
func (ops *Operations) Authorize(p *access.Principal, number uint32, request []byte) error {
	o := ops.byNumber[number]
	if o == nil {
		return ops.unknownMethod(number)
	}
	if o.rule.allowsAll(p) {
		return nil
	}
	if err := o.rule.Admit(p); err != nil {
		return err
	}
	if o.names == nil {
		return nil
	}

	req, err := o.decodeFrameRequest(request)
	if err != nil {
		return err
	}
	return o.authorize(p, req)
}

// ReportDenial reports the denial of an operation in a frame to the Hook.
func (ops *Operations) ReportDenial(ctx context.Context, number uint32, err error) {
	_ = ops.byNumber[number].reportDenial(ctx, nil, err)
}

func (ops *Operations) unknownMethod(number uint32) error {
	return Invalidf("no method %d of data type %d", number, ops.id)
}

// NewBatch returns a Batch for this type's operations in a frame. n is the total number of operations in the frame.
func (ops *Operations) NewBatch(n int) Batch {
	b, _ := ops.batchPool.Get().(*stepBatch)
	if b == nil {
		b = &stepBatch{dataType: ops}
	}

	b.steps = slices.Grow(b.steps[:0], n)[:n]
	if ops.customBatch != nil {
		return ops.customBatch(n, b)
	}
	return b
}

// stepBatch is the default Batch. It holds one step per operation, indexed by the operation's position in the frame.
type stepBatch struct {
	dataType *Operations
	steps    []framedStep
}

// framedStep is the state of one operation between Prepare and FastPath or SlowPath.
type framedStep struct {
	Step
	op          *operation
	hookRequest proto.Message // the decoded request if the Hook intercepts the operation, otherwise nil
}

// Prepare implements Batch.
func (b *stepBatch) Prepare(i int, number uint32, request []byte, w RequestIdentity) (_ fsm.Call, err error) {
	defer b.dataType.table.recoverPanic(&err)

	o := b.dataType.byNumber[number]
	if o == nil {
		return fsm.Noop(), b.dataType.unknownMethod(number)
	}
	if isQuery := number >= FirstQuery; isQuery != w.Frame.Query {
		return fsm.Noop(), Invalidf("method %d of data type %d is in the wrong kind of frame: commands and queries need separate frames",
			number, b.dataType.id)
	}
	if err := o.checkAvailable(); err != nil {
		return fsm.Noop(), err
	}

	s := &b.steps[i]
	s.op = o

	if o.watched.Load() {
		if s.hookRequest, err = o.decodeFrameRequest(request); err != nil {
			return fsm.Noop(), err
		}
	}

	// An operation declared with Handled puts only a no-op placeholder into the frame. Its handler runs in SlowPath, after the frame is
	// executed.
	if o.plan == nil {
		s.Step = Step{SlowPath: func(ctx context.Context, _ StepResult) (proto.Message, error) {
			req, err := o.decodeFrameRequest(request)
			if err != nil {
				return nil, err
			}
			return o.handle(WithIdentity(ctx, w), req)
		}}
		return fsm.Noop(), nil
	}

	req, err := o.decodeFrameRequest(request)
	if err == nil {
		s.Step, err = o.plan(req, w)
	}
	if err != nil {
		return fsm.Noop(), err
	}

	call := s.call(b.dataType.id)
	if call.Op == 0 {
		return fsm.Noop(), nil
	}

	if err := b.dataType.checkCommandLevel(call); err != nil {
		return fsm.Noop(), err
	}

	if s.Shard == 0 {
		if s.Shard, err = ShardAt(b.dataType.table.node, s.Slot); err != nil {
			return fsm.Noop(), err
		}
	}

	// The SDK and this node may have different shard maps. A mismatch is only harmless if the shard checks the slots
	// itself.
	if s.Shard != w.Frame.Shard && !b.dataType.shardChecksSlots(w.Frame.Shard, call) {
		return fsm.Noop(), Invalidf("the request belongs to shard %d", s.Shard)
	}
	return call, nil
}

// TouchedSlots returns the range of slots that a call reads or writes, and whether the data type can determine it; see
// fsm.Type.TouchedSlots.
func (ops *Operations) TouchedSlots(c fsm.Call) (fsm.SlotRange, bool) {
	return ops.state.TouchedSlots(c)
}

// shardChecksSlots reports whether the shard will itself check that it owns the slots of c. A shard that does so responds
// with fsm.Moved to a call for another shard's slots.
func (ops *Operations) shardChecksSlots(shard uint32, c fsm.Call) bool {
	_, ok := ops.TouchedSlots(c)
	return ok && HasSplit(ops.table.node, shard)
}

// decodeFrameRequest decodes the request of an operation in a frame.
func (o *operation) decodeFrameRequest(request []byte) (proto.Message, error) {
	empty := o.newFrameRequest
	if empty == nil {
		empty = o.newRequest
	}

	req := empty()
	if err := codec.Unmarshal(request, req); err != nil {
		return nil, Invalidf("malformed request: %v", err)
	}
	return req, nil
}

// FastPath implements Batch.
func (b *stepBatch) FastPath(dst []byte, i int, d StepResult) (_ []byte, later bool, err error) {
	defer b.dataType.table.recoverPanic(&err)

	s := &b.steps[i]
	if s.hookRequest != nil || s.needsSlowPath(d) {
		return dst, true, nil
	}
	if s.FastPath == nil {
		return append(dst, d.Body...), false, d.Err()
	}

	m, err := s.FastPath(d)
	if err != nil {
		return dst, false, err
	}

	dst, err = codec.Append(dst, m)
	return dst, false, err
}

// SlowPath implements Batch.
func (b *stepBatch) SlowPath(ctx context.Context, i int, d StepResult) (_ proto.Message, err error) {
	defer b.dataType.table.recoverPanic(&err)

	s := &b.steps[i]
	ctx = WithRule(ctx, &s.op.rule)
	if s.hookRequest == nil {
		return s.SlowPath(ctx, d)
	}

	c := s.op.describe(s.hookRequest)
	c.Executed = d.Executed()
	c.Replayed = d.Replayed

	return b.dataType.table.hook.Around(ctx, c, func(ctx context.Context) (proto.Message, error) {
		switch {
		case s.needsSlowPath(d):
			return s.SlowPath(ctx, d)
		case s.FastPath != nil:
			return s.FastPath(d)
		case d.Err() != nil:
			return nil, d.Err()
		}

		// The result is already the encoded response. Storing it as the unknown fields of an empty message avoids decoding it.
		resp := new(emptypb.Empty)
		resp.ProtoReflect().SetUnknown(d.Body)
		return resp, nil
	})
}

// Release implements Batch.
func (b *stepBatch) Release() {
	clear(b.steps)
	b.dataType.batchPool.Put(b)
}
