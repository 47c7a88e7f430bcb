package rpc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/exact"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// body wraps an HTTP request body. As the body is read, it reserves the memory that decoding will need. It also carries the
// URL's fields to the decoder, which receives nothing but the reader. Only the handler's goroutine uses it.
type body struct {
	io.ReadCloser
	ctx       context.Context // carries the request's budget.Reservation
	estimator jsonSizeEstimator
	reserved  int64 // bytes reserved so far
	rejection error // set when a reservation fails; every later Read returns it

	path  map[string]string // fields from the URL path
	query map[string]string // the scopeFields that are present in the URL query
	patch bool              // the request is a PATCH, which leaves omitted fields unchanged
}

// mergeURLFields copies the query's scope fields into m. It returns an error if the body and the URL give a field different
// values.
func (b *body) mergeURLFields(m protoreflect.Message) error {
	for name, value := range b.query {
		f := m.Descriptor().Fields().ByName(protoreflect.Name(name))
		if m.Has(f) && m.Get(f).String() != value {
			return fmt.Errorf("%s is %q in the query but %q in the body: remove one of them", name, value, m.Get(f).String())
		}
		m.Set(f, protoreflect.ValueOfString(value))
	}

	for name, value := range b.path {
		f := m.Descriptor().Fields().ByName(protoreflect.Name(name))
		if f != nil && m.Has(f) && m.Get(f).String() != value {
			return fmt.Errorf("%s is %q in the path but %q in the body: remove it from the body", name, value, m.Get(f).String())
		}
	}
	return nil
}

// Read implements io.Reader.
func (b *body) Read(p []byte) (int, error) {
	if b.rejection != nil {
		return 0, b.rejection
	}

	n, err := b.ReadCloser.Read(p)
	b.estimator.scan(p[:n])

	b.rejection = b.reserve()
	if b.rejection != nil {
		_, _ = io.Copy(io.Discard, b.ReadCloser) // many clients read the response only after sending the whole body
		return 0, b.rejection
	}
	return n, err
}

// reserve grows the request's reservation to cover the current size estimate.
func (b *body) reserve() error {
	if b.estimator.items > codec.MaxItems {
		return serve.Invalidf("the body is too large: %v", codec.ErrTooManyItems)
	}

	needed := b.estimator.memory()
	more := needed - b.reserved
	if more <= 0 {
		return nil
	}

	// Once the body is large, reserve in increments that the budget classifies as large. Otherwise a large body could take, piece by
	// piece, the memory that is set aside for small requests.
	if needed > budget.MaxSmallReservation {
		more = max(more, 2*budget.MaxSmallReservation)
	}

	b.reserved += more
	return budget.FromContext(b.ctx).Reserve(b.ctx, more)
}

// clearNulls handles the fields that a PATCH sets to null, an empty list or an empty map. Decoding drops such values, which
// would silently leave the fields unchanged, so clearNulls adds their names to the request's "clear" field. If the request
// has no "clear" field, null is an error. A PUT with that field is treated alike, but never accepts null.
func (b *body) clearNulls(value []byte, m protoreflect.Message) error {
	fields := m.Descriptor().Fields()
	clearField := fields.ByName("clear")
	if !b.patch && clearField == nil {
		return nil
	}

	var values map[string]any
	if err := json.Unmarshal(value, &values); err != nil {
		return err
	}

	for _, name := range slices.Sorted(maps.Keys(values)) {
		isNull := values[name] == nil
		if isNull && (clearField == nil || !b.patch) {
			return fmt.Errorf("%s is null, which changes nothing: leave it out", name)
		}
		if clearField == nil {
			continue
		}

		f := cmp.Or(fields.ByTextName(name), fields.ByJSONName(name))
		if f == nil || f == clearField {
			continue
		}

		isEmptyCollection := (f.IsList() || f.IsMap()) && !m.Has(f)
		if isNull || isEmptyCollection {
			m.Mutable(clearField).List().Append(protoreflect.ValueOfString(f.TextName()))
		}
	}

	return nil
}

// withJSONHint adds advice on how to fix the request to an error from a JSON library.
func withJSONHint(err error) error {
	switch {
	case errors.As(err, new(*json.SyntaxError)):
		return fmt.Errorf("the body is not JSON: %w", err)
	case strings.Contains(err.Error(), "google.protobuf.Timestamp value"):
		return fmt.Errorf("%w: use a time with its zone, such as 2026-01-31T00:00:00Z", err)
	}
	return err
}

// jsonBody is a strict decoder for JSON request bodies. It rejects a body that is not exactly one JSON value, that
// contradicts the URL, or that has an integer which would be rounded when stored in a float64.
type jsonBody struct{ *runtime.JSONPb }

// NewDecoder implements runtime.Marshaler.
func (j jsonBody) NewDecoder(r io.Reader) runtime.Decoder {
	decoder := json.NewDecoder(r)
	return runtime.DecoderFunc(func(to any) error {
		m, ok := to.(proto.Message)
		if !ok {
			return fmt.Errorf("cannot decode a body into a %T", to)
		}

		var value json.RawMessage
		if err := decoder.Decode(&value); errors.Is(err, io.EOF) {
			value = json.RawMessage("{}")
		} else if err != nil {
			return withJSONHint(err)
		}

		switch m.(type) {
		case *limitspb.CheckRequest, *limitspb.ReserveRequest:
			value = serve.SanitizeJSON(value)
		}

		if err := j.UnmarshalOptions.Unmarshal(value, m); err != nil {
			return jsonerror.Explain(withJSONHint(err), value, m)
		}
		if err := exact.CheckJSON(value); err != nil && mayRound(m.ProtoReflect()) {
			return err
		}

		// The body must end after the first value.
		switch _, err := decoder.Token(); {
		case errors.Is(err, io.EOF):
			if b, ok := r.(*body); ok {
				return cmp.Or(b.clearNulls(value, m.ProtoReflect()), b.mergeURLFields(m.ProtoReflect()))
			}
			return nil
		case err != nil && !errors.As(err, new(*json.SyntaxError)):
			return err
		}

		return errors.New("the body must be a single JSON value, but more data follows it")
	})
}

// customJSONMarshaler extends jsonBody with the custom JSON representations that data types define through serve.JSON.
type customJSONMarshaler struct {
	types []serve.Type
	jsonBody
	largeBodies pacer
}

// largeBodyBytes is the size from which decoding a body takes long enough to delay small requests. Such bodies go through a pacer.
const largeBodyBytes = 32 << 10

// NewDecoder implements runtime.Marshaler.
func (w customJSONMarshaler) NewDecoder(r io.Reader) runtime.Decoder {
	return runtime.DecoderFunc(func(to any) error {
		m, _ := to.(proto.Message)
		for i := range w.types {
			if form := w.types[i].JSON; form != nil {
				if decode := form.Decoder(m); decode != nil {
					return w.decodeForm(r, m, decode)
				}
			}
		}
		return w.jsonBody.NewDecoder(r).Decode(to)
	})
}

// decodeForm reads the whole body and decodes it into m with a data type's custom decoder.
func (w customJSONMarshaler) decodeForm(r io.Reader, m proto.Message, decode func([]byte) error) error {
	text, err := io.ReadAll(r)
	if err != nil {
		return err
	}

	if len(text) >= largeBodyBytes {
		release := w.largeBodies.acquire()
		defer release()
	}
	if err := decode(text); err != nil {
		return err
	}

	if b, ok := r.(*body); ok {
		return b.mergeURLFields(m.ProtoReflect())
	}
	return nil
}

// Marshal implements runtime.Marshaler.
func (w customJSONMarshaler) Marshal(v any) ([]byte, error) {
	text, err := w.jsonBody.Marshal(v)
	m, isMessage := v.(proto.Message)
	for i := range w.types {
		if form := w.types[i].JSON; form != nil && isMessage && err == nil {
			text, err = form.Rewrite(m, text)
		}
	}
	return text, err
}

// mayRound reports whether a decoded request contains a float64 large enough to be a rounded integer. It ignores 64-bit
// integer fields, which are exact.
func mayRound(m protoreflect.Message) (found bool) {
	const exactUpTo = 1 << 53
	_ = protorange.Range(m, func(at protopath.Values) error { // fails only if the callback does
		if number, ok := at.Index(-1).Value.Interface().(float64); ok && math.Abs(number) >= exactUpTo {
			found = true
		}
		return nil
	})
	return found
}
