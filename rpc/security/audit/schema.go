package audit

import (
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/security/change"
)

// auditMarkOf returns a field's audit option from the .proto file, which says how the audit log shows the field.
func auditMarkOf(f protoreflect.FieldDescriptor) options.AuditMark {
	return proto.GetExtension(f.Options(), options.E_Audit).(options.AuditMark)
}

// targetFields returns the fields that identify the resource that a request acts on: first those marked SCOPE, then those marked TARGET
// or PSEUDONYM_TARGET.
func targetFields(m protoreflect.Message) []protoreflect.FieldDescriptor {
	var scopes, names []protoreflect.FieldDescriptor
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		switch f := fields.Get(i); auditMarkOf(f) {
		case options.AuditMark_SCOPE:
			scopes = append(scopes, f)
		case options.AuditMark_TARGET, options.AuditMark_PSEUDONYM_TARGET:
			names = append(names, f)
		}
	}
	return append(scopes, names...)
}

// protoSchema implements change.Schema for a message's JSON encoding, using the audit options of its fields. With a nil descriptor, it
// hides everything.
type protoSchema struct {
	message protoreflect.MessageDescriptor
}

func protoSchemaOf(m proto.Message) protoSchema {
	if m == nil {
		return protoSchema{}
	}
	return protoSchema{m.ProtoReflect().Descriptor()}
}

func schemaOf(e change.Edit) change.Schema {
	if e.Schema != nil {
		return e.Schema
	}
	return protoSchemaOf(e.Message)
}

// field returns the field at path, or nil. The lookup stops at an opaque field.
func (m protoSchema) field(path []string) (f protoreflect.FieldDescriptor) {
	for current := m.message; current != nil && len(path) > 0; {
		if f = current.Fields().ByName(protoreflect.Name(path[0])); f == nil || isOpaque(f) {
			return f
		}
		if path = path[1:]; f.IsList() && len(path) > 0 {
			path = path[1:] // the index
		}
		current = f.Message()
	}
	return f
}

// isOpaque reports whether a field is a map or a well-known type, such as a time or a Struct.
func isOpaque(f protoreflect.FieldDescriptor) bool {
	return f.IsMap() || (f.Message() != nil && strings.HasPrefix(string(f.Message().FullName()), "google.protobuf."))
}

// Mark implements change.Schema.
func (m protoSchema) Mark(path []string, _ any) options.AuditMark {
	if f := m.field(path); f != nil {
		return auditMarkOf(f)
	}
	return options.AuditMark_HIDDEN
}

// HasDynamicKeys implements change.Schema.
func (m protoSchema) HasDynamicKeys(path []string) bool {
	f := m.field(path)
	return f != nil && isOpaque(f) && auditMarkOf(f) != options.AuditMark_SHOWN
}
