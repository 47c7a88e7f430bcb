package container

import (
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// These fields of a Message control a put, and are never stored.
const revisionField, clearField = "revision", "clear"

// Request is a Message with lists. Protobuf cannot tell an empty list from an absent one, so the field clear names the lists to empty.
type Request interface {
	Message
	GetClear() []string
}

// Merge returns a copy of current with the fields that req sets or clears. A list is replaced as a whole. The error has the kind
// serve.Invalid.
func Merge[M Request](current, req M) (none M, _ error) {
	merged := proto.CloneOf(current)
	dst := merged.ProtoReflect()
	src := proto.Clone(req).ProtoReflect()

	for _, name := range req.GetClear() {
		switch f := src.Descriptor().Fields().ByName(protoreflect.Name(name)); {
		case f == nil || !f.IsList():
			return none, serve.Invalidf("clear has %.64q, which is not a list: to change another setting, give it a value", name)
		case src.Has(f):
			return none, serve.Invalidf("%s is both set and cleared: remove one of them", name)
		default:
			dst.Clear(f)
		}
	}

	for f, value := range src.Range {
		if f.Name() != revisionField && f.Name() != clearField {
			dst.Set(f, value)
		}
	}
	return merged, nil
}
