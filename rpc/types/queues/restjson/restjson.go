// Package restjson implements the JSON encoding of the task queue messages in the REST API. It differs from protojson only in
// fields of type bytes: payloads and results appear as JSON values, copied verbatim so that numbers keep all their digits. Bytes
// that are not valid JSON appear in a field with the suffix _base64.
package restjson

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	jsonv2 "github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const suffix = "_base64"

// Codec implements serve.JSON.
type Codec struct{}

// Decoder implements serve.JSON.
func (Codec) Decoder(request proto.Message) func([]byte) error {
	// Workers truncate their error messages at arbitrary positions, and rejecting a failure report would make them repeat the work.
	if _, isFailure := request.(*pb.FailRequest); isFailure {
		return func(body []byte) error { return Unmarshal(serve.SanitizeJSON(body), request) }
	}

	if request == nil || !hasBytes(request.ProtoReflect().Descriptor()) {
		return nil
	}
	return func(body []byte) error { return Unmarshal(body, request) }
}

// Rewrite implements serve.JSON.
func (Codec) Rewrite(response proto.Message, standard []byte) ([]byte, error) {
	return convert(standard, response.ProtoReflect().Descriptor(), fromBase64)
}

// Unmarshal decodes a message.
func Unmarshal(text []byte, m proto.Message) error {
	if text = bytes.TrimSpace(text); len(text) == 0 {
		return nil
	}
	if !utf8.Valid(text) {
		return errors.New("the JSON is not UTF-8")
	}
	if !jsontext.Value(text).IsValid(lenient()) {
		return fmt.Errorf("invalid JSON: %w", json.Unmarshal(text, new(json.RawMessage))) // for the same error text as on other routes
	}

	standard, err := convert(text, m.ProtoReflect().Descriptor(), toBase64)
	if err != nil {
		return err
	}
	return jsonerror.Explain(protojson.Unmarshal(standard, m), standard, m)
}

// lenient returns options that accept the same input as encoding/json. That package is not used here, because it is several times
// slower for large payloads.
func lenient() jsontext.Options {
	return jsonv2.JoinOptions(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
}

// openContainer returns a decoder for the members of an object or the items of a list. The values that the decoder returns alias text.
func openContainer(text []byte) (*jsontext.Decoder, error) {
	in := jsontext.NewDecoder(bytes.NewBuffer(text), lenient())
	_, err := in.ReadToken()
	return in, err
}

// hasBytes reports whether d is a task queue message with a bytes field at any depth. The recursion terminates because none of these
// messages is recursive.
func hasBytes(d protoreflect.MessageDescriptor) bool {
	if d == nil || d.ParentFile().Package() != "holdfast.queues.v1" {
		return false
	}

	for i := range d.Fields().Len() {
		if f := d.Fields().Get(i); f.Kind() == protoreflect.BytesKind || hasBytes(f.Message()) {
			return true
		}
	}
	return false
}

// converter returns the new name and value of a field of type bytes.
type converter func(name string, value []byte) (string, []byte, error)

func toBase64(name string, value []byte) (string, []byte, error) {
	if plain, encoded := strings.CutSuffix(name, suffix); encoded || string(value) == "null" {
		return plain, value, nil
	}
	value, err := json.Marshal(value)
	return name, value, err
}

func fromBase64(name string, value []byte) (string, []byte, error) {
	var raw []byte
	switch err := json.Unmarshal(value, &raw); {
	case len(raw) == 0:
		return name, []byte("null"), err
	case json.Valid(raw) && portable(raw):
		return name, raw, nil
	}
	return name + suffix, value, nil
}

// convert applies change to every bytes field in the JSON of a message. text must be valid JSON. Values of the wrong type are
// left as they are, for protojson to report.
func convert(text []byte, d protoreflect.MessageDescriptor, change converter) ([]byte, error) {
	if !hasBytes(d) || text[0] != '{' {
		return text, nil
	}

	in, err := openContainer(text)
	if err != nil {
		return nil, err
	}

	out := append(make([]byte, 0, len(text)), '{')
	for in.PeekKind() != '}' {
		key, err := in.ReadToken()
		if err != nil {
			return nil, err
		}

		name := key.String()
		value, err := in.ReadValue()
		if err != nil {
			return nil, err
		}

		switch f := cmp.Or(d.Fields().ByTextName(strings.TrimSuffix(name, suffix)), d.Fields().ByJSONName(name)); {
		case f == nil:
			err = jsonerror.UnknownField(name, d)
		case f.Kind() == protoreflect.BytesKind:
			name, value, err = change(name, value)
		case f.IsList():
			value, err = convertList(value, f.Message(), change)
		default:
			value, err = convert(value, f.Message(), change)
		}

		if err != nil {
			return nil, err
		}

		out = fmt.Appendf(out, `"%s":`, name)
		out = append(append(out, value...), ',')
	}

	return append(bytes.TrimSuffix(out, []byte(",")), '}'), nil
}

func convertList(text []byte, d protoreflect.MessageDescriptor, change converter) ([]byte, error) {
	const maxItems = 10_000 // the API's longest list; bounds memory, since a decoded item can be far larger than its JSON
	if !hasBytes(d) || text[0] != '[' {
		return text, nil
	}

	in, err := openContainer(text)
	if err != nil {
		return nil, err
	}

	out := append(make([]byte, 0, len(text)), '[')
	for n := 0; in.PeekKind() != ']'; n++ {
		if n == maxItems {
			return nil, fmt.Errorf("a list has more than %d items", maxItems)
		}

		item, err := in.ReadValue()
		if err != nil {
			return nil, err
		}

		item, err = convert(item, d, change)
		if err != nil {
			return nil, err
		}
		out = append(append(out, item...), ',')
	}

	return append(bytes.TrimSuffix(out, []byte(",")), ']'), nil
}
