package serve

import (
	"context"
	"errors"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
)

// PageMemory is reserved before a list is read: a page as the shard returns it, and decoded.
const PageMemory = 2 * MaxPageBytes

// isList reports whether the answer of an operation can be as large as a page, however small the request is.
func isList(class AuditClass, answer protoreflect.MessageDescriptor) bool {
	fields := answer.Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if f.Name() == "next_page_token" || (class == DataRead && f.IsList()) {
			return true
		}
	}
	return false
}

// IsList reports whether the answer of an operation in a frame can be as large as a page.
func (f *Operations) IsList(number uint32) bool {
	o := f.ops[number]
	return o != nil && o.list
}

type copiesKey struct{}

// WithAnswerCopies returns a context for a request whose answer needs that many times its size while it is encoded. 0 is
// for calls within the node, whose answers do not count after they have returned.
func WithAnswerCopies(ctx context.Context, copies int64) context.Context {
	return context.WithValue(ctx, copiesKey{}, copies)
}

// executeWithin is like execute, but counts the answer in the request's claim.
func (o *operation) executeWithin(ctx context.Context, q proto.Message) (proto.Message, error) {
	claim := budget.From(ctx)
	var reserved int64
	if o.list {
		reserved = PageMemory
		if err := claim.Reserve(ctx, reserved); err != nil {
			return nil, err
		}
	}
	r, err := o.execute(ctx, q)
	copies, _ := ctx.Value(copiesKey{}).(int64)
	if err != nil || copies == 0 {
		claim.Add(-reserved)
		return r, err
	}
	size := int64(codec.Size(r))
	claim.Add(size - reserved)
	more := size * (copies - 1)
	if more <= budget.Small {
		claim.Add(more)
		return r, nil
	}
	err = claim.Reserve(ctx, more)
	if errors.Is(err, budget.ErrFull) && (o.Access == Read || o.Audit == DataRead) {
		return nil, err
	}
	if err != nil { // the caller must learn what a write has done, and could not make a read smaller
		claim.Add(more)
	}
	return r, nil
}
