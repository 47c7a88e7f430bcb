package receive

import (
	"unicode/utf8"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// repairUTF8Fields replaces invalid UTF-8 bytes in the strings of an encoded message with '?', and reports whether it found any. The
// OpenTelemetry Collector forwards such strings, and a single invalid string would make the whole request undecodable.
func repairUTF8Fields(message []byte, desc protoreflect.MessageDescriptor, depth int) (isChanged bool) {
	for len(message) > 0 && depth > 0 {
		f, length := consumeField(message)
		if length < 0 {
			break
		}

		switch known := desc.Fields().ByNumber(f.number); {
		case known == nil:
		case known.Kind() == protoreflect.MessageKind:
			isChanged = repairUTF8Fields(f.bytes, known.Message(), depth-1) || isChanged
		case known.Kind() == protoreflect.StringKind && !utf8.Valid(f.bytes):
			repairUTF8(f.bytes)
			isChanged = true
		}
		message = message[length:]
	}

	return isChanged
}

func repairUTF8(text []byte) {
	for len(text) > 0 {
		r, size := utf8.DecodeRune(text)
		if r == utf8.RuneError && size == 1 {
			text[0] = '?'
		}
		text = text[size:]
	}
}
