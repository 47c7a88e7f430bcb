package audit

import (
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/security/change"
)

func markOf(f protoreflect.FieldDescriptor) options.AuditMark {
	return proto.GetExtension(f.Options(), options.E_Audit).(options.AuditMark)
}

// targetFields returns the fields that name the target of a message: first its scopes, then the others.
func targetFields(m protoreflect.Message) []protoreflect.FieldDescriptor {
	var scopes, names []protoreflect.FieldDescriptor
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		switch f := fields.Get(i); markOf(f) {
		case options.AuditMark_SCOPE:
			scopes = append(scopes, f)
		case options.AuditMark_TARGET, options.AuditMark_PSEUDONYM_TARGET:
			names = append(names, f)
		}
	}
	return append(scopes, names...)
}

// marks implements change.Schema for a message's JSON encoding, using the audit options of its fields. With a nil descriptor, it
// hides everything.
type marks struct {
	message protoreflect.MessageDescriptor
}

func marksOf(m proto.Message) marks {
	if m == nil {
		return marks{}
	}
	return marks{m.ProtoReflect().Descriptor()}
}

func schemaOf(e change.Edit) change.Schema {
	if e.Schema != nil {
		return e.Schema
	}
	return marksOf(e.Message)
}

// field returns the field at path, or nil. The lookup stops at an opaque field.
func (m marks) field(path []string) (f protoreflect.FieldDescriptor) {
	for in := m.message; in != nil && len(path) > 0; {
		if f = in.Fields().ByName(protoreflect.Name(path[0])); f == nil || isOpaque(f) {
			return f
		}
		if path = path[1:]; f.IsList() && len(path) > 0 {
			path = path[1:] // the index
		}
		in = f.Message()
	}
	return f
}

// isOpaque reports whether a field is a map or a well-known type, such as a time or a Struct.
func isOpaque(f protoreflect.FieldDescriptor) bool {
	return f.IsMap() || (f.Message() != nil && strings.HasPrefix(string(f.Message().FullName()), "google.protobuf."))
}

// Mark implements change.Schema.
func (m marks) Mark(path []string, _ any) options.AuditMark {
	if f := m.field(path); f != nil {
		return markOf(f)
	}
	return options.AuditMark_HIDDEN
}

// Free implements change.Schema.
func (m marks) Free(path []string) bool {
	f := m.field(path)
	return f != nil && isOpaque(f) && markOf(f) != options.AuditMark_SHOWN
}
