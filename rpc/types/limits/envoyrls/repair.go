package envoyrls

import (
	"unicode/utf8"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

// Repair replaces invalid UTF-8 in the strings of an encoded request. Envoy copies those strings from client headers.
// Without the repair, decoding would fail and Envoy would fail open, allowing the request.
func Repair(encoded []byte) []byte {
	return repair(encoded, (*rls.RateLimitRequest)(nil).ProtoReflect().Descriptor())
}

func repair(b []byte, m protoreflect.MessageDescriptor) []byte {
	var repaired []byte
	for len(b) > 0 {
		number, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return append(repaired, b...) // not a valid message
		}

		size := protowire.ConsumeFieldValue(number, kind, b[n:])
		if size < 0 {
			return append(repaired, b...)
		}

		field := m.Fields().ByNumber(number)
		if kind != protowire.BytesType || field == nil {
			repaired = append(repaired, b[:n+size]...)
			b = b[n+size:]
			continue
		}

		value, _ := protowire.ConsumeBytes(b[n:])
		switch {
		case field.Kind() == protoreflect.StringKind && !utf8.Valid(value):
			value = []byte(subject.Normalize(string(value)))
		case field.Kind() == protoreflect.MessageKind:
			value = repair(value, field.Message())
		}

		repaired = protowire.AppendBytes(append(repaired, b[:n]...), value)
		b = b[n+size:]
	}

	return repaired
}
