// Package restjson defines the JSON form of the messages for feature flags, for REST and the command line.
package restjson

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
)

// Codec lets REST use JSON values for the protobuf fields that hold JSON in a string. It copies that JSON verbatim, so that
// integers stay exact and errors have the line numbers of the request body.
type Codec struct{}

// Decoder implements serve.JSON.
func (Codec) Decoder(m proto.Message) func([]byte) error {
	switch req := m.(type) {
	case *pb.PutRequest:
		ignored := []string{"kind", "killed_variant", "created_at", "updated_at", "updated_by", "warnings"}
		return envelope{req, "definition", &req.Definition, true, ignored}.decode
	case *pb.ApplyRequest:
		return envelope{req, "document", &req.Document, true, []string{"left_out", "warnings"}}.decode
	case *pb.ExplainAllRequest:
		return envelope{req, "context", &req.Context, false, nil}.decode
	case *pb.ExplainRequest:
		return envelope{req, "context", &req.Context, false, nil}.decode
	}
	return nil
}

// envelope decodes a request that has one string field containing JSON.
type envelope struct {
	request     proto.Message
	field       string   // name of the field that contains JSON
	content     *string  // points to that field in request
	allowInline bool     // the content's members may appear at the top level, next to the request's own fields
	ignored     []string // response-only fields, so that a client can send a response back as a request
}

// decode fills the request from a REST body. The JSON content is either the value of e.field or, if e.allowInline is set and
// that member is absent, all the top-level members that are not fields of the request.
func (e envelope) decode(body []byte) error {
	all, err := parseMembers(body)
	if err != nil {
		return err
	}

	fields := e.request.ProtoReflect().Descriptor().Fields()
	fieldIndex := slices.IndexFunc(all, func(m member) bool { return m.name == e.field })
	var requestFields, content []member
	for i, m := range all {
		switch {
		case slices.Contains(e.ignored, m.name):
		case i == fieldIndex && m.value[0] == '{':
		case fieldIndex >= 0 || !e.allowInline || cmp.Or(fields.ByTextName(m.name), fields.ByJSONName(m.name)) != nil:
			requestFields = append(requestFields, m)
		default:
			content = append(content, m)
		}
	}

	if err := protojson.Unmarshal(keepMembers(body, requestFields), e.request); err != nil {
		return err
	}

	if fieldIndex < 0 {
		*e.content = string(keepMembers(body, content))
	} else if m := all[fieldIndex]; m.value[0] == '{' {
		*e.content = string(blank(body[:m.end-len(m.value)])) + string(m.value)
	}
	return nil
}

// member is one name-value pair of a JSON object. start and end are its byte offsets, including the preceding comma.
type member struct {
	name       string
	value      json.RawMessage
	start, end int
}

// parseMembers returns the members of a JSON object, in order.
func parseMembers(text []byte) ([]member, error) {
	const maxMembers = 100 // no message or definition has this many fields
	var syntax *json.SyntaxError
	if err := json.Unmarshal(text, new(struct{})); errors.As(err, &syntax) {
		before := text[:max(syntax.Offset-1, 0)]
		line, column := 1+bytes.Count(before, []byte("\n")), len(before)-bytes.LastIndexByte(before, '\n')
		return nil, fmt.Errorf("the body is not JSON: line %d, column %d: %w", line, column, err)
	}

	d := json.NewDecoder(bytes.NewReader(text))
	if t, _ := d.Token(); t != json.Delim('{') {
		return nil, errors.New("the body must be a JSON object")
	}

	var all []member
	for d.More() {
		m := member{start: int(d.InputOffset())}
		name, err := d.Token()
		if err := cmp.Or(err, d.Decode(&m.value)); err != nil {
			return nil, err
		}

		m.name, _ = name.(string)
		m.end = int(d.InputOffset())
		if all = append(all, m); len(all) > maxMembers {
			return nil, fmt.Errorf("the body has more than %d fields", maxMembers)
		}
	}

	return all, nil
}

// keepMembers returns a copy of a JSON object in which the members that are not in keep are overwritten with spaces, so that line
// and column numbers are preserved.
func keepMembers(object []byte, keep []member) []byte {
	text := blank(object)
	text[bytes.IndexByte(object, '{')], text[bytes.LastIndexByte(object, '}')] = '{', '}'

	for i, m := range keep {
		if i == 0 { // the first member must not have a leading comma
			m.start += bytes.IndexByte(object[m.start:], '"')
		}
		copy(text[m.start:], object[m.start:m.end])
	}
	return text
}

// blank returns a copy of text with spaces for everything but line breaks.
func blank(text []byte) []byte {
	spaces := bytes.Clone(text)
	for i, c := range spaces {
		if c != '\n' {
			spaces[i] = ' '
		}
	}
	return spaces
}

// Rewrite implements serve.JSON.
func (Codec) Rewrite(m proto.Message, text []byte) ([]byte, error) {
	return rewrite(m.ProtoReflect().Descriptor(), text)
}

// rewrite converts the protojson encoding of a flags message, or of a list of them, to the REST form. Other values are
// unchanged.
func rewrite(d protoreflect.MessageDescriptor, text []byte) ([]byte, error) {
	if d == nil || d.FullName().Parent() != "holdfast.flags.v1" || string(text) == "null" {
		return text, nil
	}
	if text[0] == '[' {
		return rewriteList(d, text)
	}

	all, err := parseMembers(text)
	if err != nil {
		return nil, err
	}

	var out []member
	for _, m := range all {
		more, err := rewriteField(d.Fields().ByTextName(m.name), m)
		if err != nil {
			return nil, err
		}
		out = append(out, more...)
	}
	return encodeObject(out), nil
}

func rewriteList(d protoreflect.MessageDescriptor, text []byte) ([]byte, error) {
	var list []json.RawMessage
	err := json.Unmarshal(text, &list)
	parts := make([][]byte, len(list))
	for i := 0; i < len(list) && err == nil; i++ {
		parts[i], err = rewrite(d, list[i])
	}
	return fmt.Appendf(nil, "[%s]", bytes.Join(parts, []byte(","))), err
}

// rewriteField returns the REST members for one field. A string that contains JSON becomes that JSON, and a definition's
// members are inlined into the parent. An empty string is omitted, because null is a valid flag value.
func rewriteField(f protoreflect.FieldDescriptor, m member) (_ []member, err error) {
	switch f.Parent().Name() + "." + f.Name() {
	case "Item.definition", "ExportResponse.document", "ExplainResponse.value", "Difference.before", "Difference.after":
		var text string
		if err := json.Unmarshal(m.value, &text); err != nil || text == "" {
			return nil, err
		}
		if m.value = []byte(text); m.name == "definition" {
			return snakeCase(m.value)
		}
	default:
		m.value, err = rewrite(f.Message(), m.value)
	}
	return []member{m}, err
}

// snakeCase returns the fields of a flag definition, renamed from camelCase to the snake_case that REST uses.
func snakeCase(definition []byte) ([]member, error) {
	all, err := parseMembers(definition)
	for i := range all {
		switch m := &all[i]; m.name {
		case "defaultVariant":
			m.name = "default_variant"
		case "offVariant":
			m.name = "off_variant"
		case "bucketBy":
			m.name = "bucket_by"
		case "rollout":
			if inner, err := snakeCase(m.value); err == nil {
				m.value = encodeObject(inner)
			}
		}
	}

	return all, err
}

// encodeObject encodes members as a JSON object. Their names must not need escaping.
func encodeObject(all []member) []byte {
	text := []byte{'{'}
	for i, m := range all {
		if i > 0 {
			text = append(text, ',')
		}
		text = fmt.Appendf(text, `"%s":%s`, m.name, m.value)
	}
	return append(text, '}')
}
