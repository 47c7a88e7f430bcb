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

// Type returns the operations of the data type with the given number, or nil.
func (t *Table) Type(id uint32) *Operations { return t.types[id] }

// OpName returns the name of an operation for metrics. Unknown numbers share one name, so that clients cannot create
// labels.
func (f *Operations) OpName(number uint32) string {
	if name, ok := f.names[number]; ok {
		return name
	}
	return "unknown"
}

// Authorize returns an error if p may not execute an operation of a frame. It must be called before Batch.Prepare. It
// decodes the request only for callers who are restricted to some names.
func (f *Operations) Authorize(p *access.Principal, number uint32, request []byte) error {
	o := f.ops[number]
	if o == nil {
		return f.noNumber(number)
	}
	if o.rule.allowsAll(p) {
		return nil
	}
	if err := o.rule.Admit(p); err != nil || o.names == nil {
		return err
	}

	q, err := o.readFramed(request)
	if err != nil {
		return err
	}
	return o.authorize(p, q)
}

// Denied reports the denial of an operation in a frame to the Hook.
func (f *Operations) Denied(ctx context.Context, number uint32, err error) {
	_ = f.ops[number].report(ctx, nil, err)
}

func (f *Operations) noNumber(number uint32) error {
	return Invalidf("no method %d of data type %d", number, f.id)
}

// Begin returns a batch for this type's operations in a frame with n operations.
func (f *Operations) Begin(n int) Batch {
	b, _ := f.batches.Get().(*steps)
	if b == nil {
		b = &steps{of: f}
	}

	b.list = slices.Grow(b.list[:0], n)[:n]
	if f.batch != nil {
		return f.batch(n, b)
	}
	return b
}

// steps is the default Batch. It has one step for each operation.
type steps struct {
	of   *Operations
	list []framedStep
}

type framedStep struct {
	Step
	op      *operation
	watched proto.Message // the request, if the hook watches the operation
}

// Prepare implements Batch.
func (b *steps) Prepare(i int, number uint32, request []byte, w Who) (_ fsm.Call, err error) {
	defer b.of.table.Contain(&err)
	o := b.of.ops[number]
	if o == nil {
		return fsm.Noop(), b.of.noNumber(number)
	}
	if (number >= FirstQuery) != w.Frame.Query {
		return fsm.Noop(), Invalidf("method %d of data type %d is in the wrong kind of frame: commands and queries need separate frames", number, b.of.id)
	}
	if err := o.known(); err != nil {
		return fsm.Noop(), err
	}

	s := &b.list[i]
	s.op = o
	w.rule = &o.rule

	if o.watched.Load() {
		if s.watched, err = o.readFramed(request); err != nil {
			return fsm.Noop(), err
		}
	}

	if o.plan == nil {
		s.Step = Step{Complete: func(ctx context.Context, _ Done) (proto.Message, error) {
			q, err := o.readFramed(request)
			if err != nil {
				return nil, err
			}
			return o.handle(WithWho(ctx, w), q)
		}}
		return fsm.Noop(), nil
	}

	q, err := o.readFramed(request)
	if err == nil {
		s.Step, err = o.plan(q, w)
	}
	if err != nil {
		return fsm.Noop(), err
	}

	call := s.call(b.of.id)
	if call.Op == 0 {
		return fsm.Noop(), nil
	}

	if err := b.of.known(call); err != nil {
		return fsm.Noop(), err
	}

	if s.Shard == 0 {
		if s.Shard, err = ShardAt(b.of.table.node, s.Slot); err != nil {
			return fsm.Noop(), err
		}
	}

	if s.Shard != w.Frame.Shard && !b.of.checkedBy(w.Frame.Shard, call) {
		return fsm.Noop(), Invalidf("the request belongs to shard %d", s.Shard)
	}
	return call, nil
}

// Touched returns the slots of a call; see fsm.Type.Touched.
func (f *Operations) Touched(c fsm.Call) (fsm.Slots, bool) { return f.state.Touched(c) }

// checkedBy reports whether a shard would find out by itself that a call belongs to another. The maps of the SDK and
// of this node then do not matter.
func (f *Operations) checkedBy(shard uint32, c fsm.Call) bool {
	_, ok := f.Touched(c)
	return ok && HasSplit(f.table.node, shard)
}

func (o *operation) readFramed(request []byte) (proto.Message, error) {
	empty := o.framed
	if empty == nil {
		empty = o.request
	}

	q := empty()
	if err := codec.Unmarshal(request, q); err != nil {
		return nil, Invalidf("malformed request: %v", err)
	}
	return q, nil
}

// Finish implements Batch.
func (b *steps) Finish(dst []byte, i int, d Done) (_ []byte, later bool, err error) {
	defer b.of.table.Contain(&err)
	s := &b.list[i]
	if s.watched != nil || s.later(d) {
		return dst, true, nil
	}
	if s.Finish == nil {
		return append(dst, d.Body...), false, d.Err()
	}

	m, err := s.Finish(d)
	if err != nil {
		return dst, false, err
	}

	dst, err = codec.Append(dst, m)
	return dst, false, err
}

// Complete implements Batch.
func (b *steps) Complete(ctx context.Context, i int, d Done) (_ proto.Message, err error) {
	defer b.of.table.Contain(&err)
	s := &b.list[i]
	ctx = WithRule(ctx, &s.op.rule)
	if s.watched == nil {
		return s.Complete(ctx, d)
	}

	c := s.op.describe(s.watched)
	c.Executed = d.Executed()
	c.Replayed = d.Replayed

	return b.of.table.hook.Around(ctx, c, func(ctx context.Context) (proto.Message, error) {
		switch {
		case s.later(d):
			return s.Complete(ctx, d)
		case s.Finish != nil:
			return s.Finish(d)
		case d.Err() != nil:
			return nil, d.Err()
		}

		r := new(emptypb.Empty) // keeps the encoded result as unknown fields
		r.ProtoReflect().SetUnknown(d.Body)
		return r, nil
	})
}

// End implements Batch.
func (b *steps) End() {
	clear(b.list)
	b.of.batches.Put(b)
}
