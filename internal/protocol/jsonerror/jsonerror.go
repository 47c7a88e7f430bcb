// Package jsonerror explains why JSON cannot be decoded into a protobuf message: which field is wrong, and what to send instead.
// The errors of protojson often have only a position and a token.
package jsonerror

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// These limits bound the cost of an explanation, which parses the JSON again at each nesting level.
const (
	maxTextBytes = 512 << 10
	maxDepth     = 4
)

// Explain improves err, the error that protojson returned when decoding text into m. It returns err unchanged if it has no
// better explanation.
func Explain(err error, text []byte, m proto.Message) error {
	if err == nil || len(text) > maxTextBytes || !json.Valid(text) {
		return err
	}
	return cmp.Or(checkMessage(gjson.ParseBytes(text), m.ProtoReflect(), nil), err)
}

// UnknownField returns the error for a name that is not a field of d.
func UnknownField(name string, d protoreflect.MessageDescriptor) error {
	return fmt.Errorf("unknown field %.100q: use %s", name, describeMessage(d))
}

func checkMessage(object gjson.Result, m protoreflect.Message, path []string) error {
	d := m.Descriptor()
	if !object.IsObject() {
		return fmt.Errorf("invalid value for %s: use %s", cmp.Or(strings.Join(path, "."), "the request"), describeMessage(d))
	}

	for key, value := range object.ForEach {
		name := key.Str
		at := append(path[:len(path):len(path)], name)

		f := cmp.Or(d.Fields().ByTextName(name), d.Fields().ByJSONName(name))
		if f == nil {
			return UnknownField(strings.Join(at, "."), d)
		}

		if err := checkField(value, m, f, at); err != nil {
			return err
		}
	}

	return nil
}

func checkField(value gjson.Result, m protoreflect.Message, f protoreflect.FieldDescriptor, path []string) error {
	nested := f.Message() != nil && !f.IsMap() && f.Message().ParentFile().Package() != "google.protobuf"
	switch {
	case value.Type == gjson.Null || len(path) > maxDepth:
		return nil
	case nested && !f.IsList():
		return checkMessage(value, m.NewField(f).Message(), path)
	case nested && value.IsArray():
		return checkList(value, m.NewField(f).List().NewElement().Message(), path)
	}

	want := describeField(f)
	err := protojson.Unmarshal(fmt.Appendf(nil, "{%q:%s}", f.TextName(), value.Raw), m.New().Interface())
	if err == nil || want == "" || !isTypeError(err) {
		return nil
	}

	if _, err := time.ParseDuration(strings.Trim(value.Raw, `"`)); err == nil && f.Kind() == protoreflect.DoubleKind {
		want += ", without a unit (durations are seconds)"
	}
	return fmt.Errorf("invalid value for %s: use %s", strings.Join(path, "."), want)
}

// isTypeError reports whether err is about the type or range of a value. Other errors of protojson, such as those for
// invalid UTF-8 and duplicate keys, are clear as they are.
func isTypeError(err error) bool {
	return strings.Contains(err.Error(), "unexpected token") || strings.Contains(err.Error(), " value")
}

func checkList(list gjson.Result, item protoreflect.Message, path []string) error {
	name := path[len(path)-1]
	for i, value := range list.ForEach {
		path[len(path)-1] = fmt.Sprintf("%s[%d]", name, i.Int())
		if err := checkMessage(value, item, path); err != nil {
			return err
		}
	}
	return nil
}

// describeField describes the values that a field accepts. It returns "" for types without a short description.
func describeField(f protoreflect.FieldDescriptor) string {
	var container string
	if f.IsMap() {
		container, f = "an object in which each value is ", f.MapValue()
	} else if f.IsList() {
		container = "a list in which each item is "
	}

	switch k := f.Kind(); {
	case k == protoreflect.StringKind:
		return container + "a string"
	case k == protoreflect.BytesKind:
		return container + "a string in base64"
	case k == protoreflect.BoolKind:
		return container + "true or false"
	case k == protoreflect.DoubleKind:
		return container + "a number"
	case k == protoreflect.Uint32Kind:
		return container + "a whole number from 0 to 4294967295"
	case k != protoreflect.MessageKind:
		return ""
	case f.Message().FullName() == "google.protobuf.Timestamp":
		return container + "a time with its zone, such as 2026-01-31T00:00:00Z"
	case f.IsList():
		return container + "an object"
	}

	return ""
}

func describeMessage(d protoreflect.MessageDescriptor) string {
	names := make([]string, d.Fields().Len())
	for i := range names {
		names[i] = d.Fields().Get(i).TextName()
	}

	if len(names) == 0 {
		return "an empty object"
	}
	return "an object with the fields " + strings.Join(names, ", ")
}
