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

// body is the body of a request. It reserves the memory for decoding what is read from it.
type body struct {
	io.ReadCloser
	ctx      context.Context // has the claim
	census   jsonCensus
	reserved int64
	refusal  error             // why reading has stopped
	path     map[string]string // fields from the path of the URL
	query    map[string]string // fields from the query of the URL
	patch    bool              // fields that are missing stay as they are
}

// agrees sets the fields from the query. It returns an error if a field has one value in the body and another in the URL.
func (b *body) agrees(m protoreflect.Message) error {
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

func (b *body) Read(p []byte) (int, error) {
	if b.refusal != nil {
		return 0, b.refusal
	}

	n, err := b.ReadCloser.Read(p)
	b.census.count(p[:n])
	if b.refusal = b.reserve(); b.refusal != nil {
		_, _ = io.Copy(io.Discard, b.ReadCloser) // many clients see no answer until they have sent everything
		return 0, b.refusal
	}
	return n, err
}

func (b *body) reserve() error {
	if b.census.items > codec.MaxItems {
		return serve.Invalidf("the body is too large: %v", codec.ErrItems)
	}

	needed := b.census.memory()
	more := needed - b.reserved
	if more <= 0 {
		return nil
	}
	if needed > budget.Small { // or a large body could use the room for small requests, piece by piece
		more = max(more, 2*budget.Small)
	}

	b.reserved += more
	return budget.From(b.ctx).Reserve(b.ctx, more)
}

// clearNulls adds the fields of a PATCH that are null, or an empty list or map, to the request's field "clear". If the request has
// no such field, null is an error. Decoding drops these values, so the fields would silently stay as they are.
func (b *body) clearNulls(value []byte, m protoreflect.Message) error {
	if !b.patch {
		return nil
	}

	var values map[string]any
	if err := json.Unmarshal(value, &values); err != nil {
		return err
	}

	fields := m.Descriptor().Fields()
	cleared := fields.ByName("clear")
	for _, name := range slices.Sorted(maps.Keys(values)) {
		f := cmp.Or(fields.ByTextName(name), fields.ByJSONName(name))
		null := values[name] == nil
		switch {
		case null && cleared == nil:
			return fmt.Errorf("%s is null, which changes nothing: leave it out", name)
		case cleared != nil && f != nil && f != cleared && (null || ((f.IsList() || f.IsMap()) && !m.Has(f))):
			m.Mutable(cleared).List().Append(protoreflect.ValueOfString(f.TextName()))
		}
	}

	return nil
}

// explained adds to an error of a JSON library how to correct the request.
func explained(err error) error {
	switch {
	case errors.As(err, new(*json.SyntaxError)):
		return fmt.Errorf("the body is not JSON: %w", err)
	case strings.Contains(err.Error(), "google.protobuf.Timestamp value"):
		return fmt.Errorf("%w: use a time with its zone, such as 2026-01-31T00:00:00Z", err)
	}
	return err
}

// jsonBody decodes bodies. It returns an error if a body is not exactly one JSON value, if it contradicts the path, or
// if it has an integer that a float64 cannot hold. No field of the REST API needs such integers.
type jsonBody struct{ *runtime.JSONPb }

// NewDecoder implements runtime.Marshaler.
func (j jsonBody) NewDecoder(r io.Reader) runtime.Decoder {
	text := json.NewDecoder(r)
	return runtime.DecoderFunc(func(to any) error {
		m, is := to.(proto.Message)
		if !is {
			return fmt.Errorf("cannot decode a body into a %T", to)
		}

		var value json.RawMessage
		if err := text.Decode(&value); errors.Is(err, io.EOF) {
			value = json.RawMessage("{}")
		} else if err != nil {
			return explained(err)
		}

		switch m.(type) {
		case *limitspb.CheckRequest, *limitspb.ReserveRequest:
			value = serve.ReadableJSON(value)
		}

		if err := j.UnmarshalOptions.Unmarshal(value, m); err != nil {
			return jsonerror.Explain(explained(err), value, m)
		}
		if err := exact.CheckJSON(value); err != nil && mayRound(m.ProtoReflect()) {
			return err
		}

		switch _, err := text.Token(); {
		case errors.Is(err, io.EOF):
			if whole, counted := r.(*body); counted {
				return cmp.Or(whole.clearNulls(value, m.ProtoReflect()), whole.agrees(m.ProtoReflect()))
			}
			return nil
		case err != nil && !errors.As(err, new(*json.SyntaxError)):
			return err
		}

		return errors.New("the body must be a single JSON value, but more data follows it")
	})
}

// withForms adds the forms that data types define with serve.JSON to a marshaler.
type withForms struct {
	types []serve.Type
	jsonBody
	large turnstile
}

// largeForm is the size from which decoding a body takes longer than a small request.
const largeForm = 32 << 10

// NewDecoder implements runtime.Marshaler.
func (w withForms) NewDecoder(r io.Reader) runtime.Decoder {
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

func (w withForms) decodeForm(r io.Reader, m proto.Message, decode func([]byte) error) error {
	text, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if len(text) >= largeForm {
		defer w.large.enter()()
	}
	if err := decode(text); err != nil {
		return err
	}
	if whole, counted := r.(*body); counted {
		return whole.agrees(m.ProtoReflect())
	}

	return nil
}

// Marshal implements runtime.Marshaler.
func (w withForms) Marshal(v any) ([]byte, error) {
	text, err := w.jsonBody.Marshal(v)
	m, is := v.(proto.Message)
	for i := range w.types {
		if form := w.types[i].JSON; form != nil && is && err == nil {
			text, err = form.Rewrite(m, text)
		}
	}
	return text, err
}

// mayRound reports whether a decoded request has a floating-point number that is so large that it may be a rounded
// integer. Fields for 64-bit integers lose nothing.
func mayRound(m protoreflect.Message) (found bool) {
	const exactUpTo = 1 << 53
	_ = protorange.Range(m, func(at protopath.Values) error { // fails only if this function does
		if number, ok := at.Index(-1).Value.Interface().(float64); ok && math.Abs(number) >= exactUpTo {
			found = true
		}
		return nil
	})
	return found
}
