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

// PageMemory is the number of bytes reserved before a list operation runs: one page as the shard returns it, plus its
// decoded form.
const PageMemory = 2 * MaxPageBytes

// isList reports whether an operation can return a response as large as a page, however small its request is.
func isList(class AuditClass, resp protoreflect.MessageDescriptor) bool {
	fields := resp.Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if f.Name() == "next_page_token" || (class == DataRead && f.IsList()) {
			return true
		}
	}
	return false
}

// IsList reports whether the frame operation with the given number can return a response as large as a page.
func (ops *Operations) IsList(number uint32) bool {
	o := ops.byNumber[number]
	return o != nil && o.returnsPage
}

type copiesKey struct{}

// WithResponseCopies returns a context that carries how many copies of the response are in memory while the transport encodes it. Use 0
// for in-process calls, whose responses are not charged to the memory budget once the call has returned.
func WithResponseCopies(ctx context.Context, copies int64) context.Context {
	return context.WithValue(ctx, copiesKey{}, copies)
}

// executeBudgeted is like execute, but charges the memory for parsing the request and for building and encoding the
// response to the request's budget.Reservation.
func (o *operation) executeBudgeted(ctx context.Context, req proto.Message) (proto.Message, error) {
	reservation := budget.FromContext(ctx)
	reserved := jsonMemory(req)
	if o.returnsPage {
		reserved += PageMemory
	}

	if reserved > 0 {
		if err := reservation.Reserve(ctx, reserved); err != nil {
			return nil, err
		}
	}

	resp, err := o.execute(ctx, req)
	copies, _ := ctx.Value(copiesKey{}).(int64)
	if err != nil || copies == 0 {
		reservation.ForceReserve(-reserved)
		return resp, err
	}

	// Replace the estimate with the actual size of the response.
	size := int64(codec.Size(resp))
	reservation.ForceReserve(size - reserved)

	encodingBytes := size * (copies - 1)
	if encodingBytes <= budget.MaxSmallReservation {
		reservation.ForceReserve(encodingBytes)
		return resp, nil
	}

	// A read can still be rejected if the budget is full. A write has already taken effect and the client must learn
	// its result, so it may exceed the budget. A read that is too large ever to fit may also exceed it, because the client cannot
	// make it smaller.
	err = reservation.Reserve(ctx, encodingBytes)
	isRead := o.Access == Read || o.Audit == DataRead
	if isRead && errors.Is(err, budget.ErrFull) {
		return nil, err
	}
	if err != nil {
		reservation.ForceReserve(encodingBytes)
	}
	return resp, nil
}

// jsonMemory estimates how many bytes it takes to parse the string fields of a request as JSON. It returns 0 for small
// requests.
func jsonMemory(req proto.Message) int64 {
	const small = 4 << 10
	if codec.Size(req) <= small {
		return 0
	}
	return jsonMemoryOfFields(req.ProtoReflect())
}

// jsonMemoryOfFields sums parsedSize over all string fields of m, recursively.
func jsonMemoryOfFields(m protoreflect.Message) (bytes int64) {
	add := func(f protoreflect.FieldDescriptor, v protoreflect.Value) {
		if f.Message() != nil {
			bytes += jsonMemoryOfFields(v.Message())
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

// parsedSize estimates the size of text once it is parsed. It returns 0 unless text starts like a JSON object or array.
func parsedSize(text string) int64 {
	start := strings.TrimLeft(text, " \t\r\n")
	if !strings.HasPrefix(start, "{") && !strings.HasPrefix(start, "[") {
		return 0
	}
	containers := strings.Count(text, "{") + strings.Count(text, "[")
	return int64(containers*codec.MessageMemory/2 + strings.Count(text, ",")*2*codec.ValueMemory)
}
