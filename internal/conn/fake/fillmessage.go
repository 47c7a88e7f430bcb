package fake

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// FillMessage sets every field of m, and of the messages in it, to a value that is not zero and depends on the field. Tests use it to
// detect a conversion that loses or swaps fields. m must not be recursive.
func FillMessage(m proto.Message) {
	message := m.ProtoReflect()
	fields := message.Descriptor().Fields()

	for i := range fields.Len() {
		switch field := fields.Get(i); {
		case field.IsMap():
			entries := message.Mutable(field).Map()
			key := filledValue(field.MapKey(), protoreflect.Value{})
			entries.Set(key.MapKey(), filledValue(field.MapValue(), entries.NewValue()))
		case field.IsList():
			list := message.Mutable(field).List()
			list.Append(filledValue(field, list.NewElement()))
		default:
			message.Set(field, filledValue(field, message.NewField(field)))
		}
	}
}

// filledValue returns a single value for a field. If the field holds messages, it fills and returns empty.
func filledValue(field protoreflect.FieldDescriptor, empty protoreflect.Value) protoreflect.Value {
	switch field.Kind() {
	case protoreflect.MessageKind:
		FillMessage(empty.Message().Interface())
		return empty
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(string(field.Name()))
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(true)
	case protoreflect.Int32Kind:
		return protoreflect.ValueOfInt32(int32(field.Number()))
	case protoreflect.Int64Kind:
		return protoreflect.ValueOfInt64(int64(field.Number()))
	case protoreflect.Uint32Kind:
		return protoreflect.ValueOfUint32(uint32(field.Number()))
	case protoreflect.DoubleKind:
		return protoreflect.ValueOfFloat64(float64(field.Number()) + 0.5)
	}
	panic(fmt.Sprintf("cannot fill %s, which has the kind %v", field.FullName(), field.Kind()))
}

// RequireAllFields fails the test unless all fields of m are set, except for the given ones. It is for messages that need valid values,
// which FillMessage does not give. A field that is added to the API thus fails the test until the SDK converts it.
func RequireAllFields(t testing.TB, m proto.Message, except ...protoreflect.Name) {
	t.Helper()
	fields := m.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		if !m.ProtoReflect().Has(field) && !slices.Contains(except, field.Name()) {
			t.Fatalf("the test does not set %s", field.FullName())
		}
	}
}
