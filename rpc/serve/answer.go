package serve

import (
	"context"
	"errors"
	"strings"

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

// WithResponseCopies returns a context for a request whose answer needs that many times its size while it is encoded. 0 is
// for calls within the node, whose answers do not count after they have returned.
func WithResponseCopies(ctx context.Context, copies int64) context.Context {
	return context.WithValue(ctx, copiesKey{}, copies)
}

// executeWithin is like execute, but counts the answer in the request's claim.
func (o *operation) executeWithin(ctx context.Context, q proto.Message) (proto.Message, error) {
	claim := budget.From(ctx)
	reserved := jsonMemory(q)
	if o.list {
		reserved += PageMemory
	}

	if reserved > 0 {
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

// jsonMemory estimates what the texts of a large request need when they are parsed as JSON, in bytes.
func jsonMemory(q proto.Message) int64 {
	const small = 4 << 10
	if codec.Size(q) <= small {
		return 0
	}
	return jsonIn(q.ProtoReflect())
}

func jsonIn(m protoreflect.Message) (bytes int64) {
	add := func(f protoreflect.FieldDescriptor, v protoreflect.Value) {
		if f.Message() != nil {
			bytes += jsonIn(v.Message())
		} else if f.Kind() == protoreflect.StringKind {
			bytes += parsedSize(v.String())
		}
	}

	for f, v := range m.Range {
		switch {
		case f.IsMap():
			for _, value := range v.Map().Range {
				add(f.MapValue(), value)
			}
		case f.IsList():
			for i := range v.List().Len() {
				add(f, v.List().Get(i))
			}
		default:
			add(f, v)
		}
	}

	return bytes
}

func parsedSize(text string) int64 {
	start := strings.TrimLeft(text, " \t\r\n")
	if !strings.HasPrefix(start, "{") && !strings.HasPrefix(start, "[") {
		return 0
	}
	containers := strings.Count(text, "{") + strings.Count(text, "[")
	return int64(containers*codec.MessageMemory/2 + strings.Count(text, ",")*2*codec.ValueMemory)
}
