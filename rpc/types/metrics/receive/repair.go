package receive

import (
	"unicode/utf8"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// repairTexts replaces each byte that is not UTF-8 in the strings of an encoded message by a question mark, and reports whether there
// was one. The Collector passes such strings on, and they would keep all other points of a request from being decoded.
func repairTexts(message []byte, of protoreflect.MessageDescriptor, depth int) (isChanged bool) {
	for len(message) > 0 && depth > 0 {
		f, length := consumeField(message)
		if length < 0 {
			break
		}

		switch known := of.Fields().ByNumber(f.number); {
		case known == nil:
		case known.Kind() == protoreflect.MessageKind:
			isChanged = repairTexts(f.bytes, known.Message(), depth-1) || isChanged
		case known.Kind() == protoreflect.StringKind && !utf8.Valid(f.bytes):
			repairText(f.bytes)
			isChanged = true
		}
		message = message[length:]
	}

	return isChanged
}

func repairText(text []byte) {
	for len(text) > 0 {
		r, size := utf8.DecodeRune(text)
		if r == utf8.RuneError && size == 1 {
			text[0] = '?'
		}
		text = text[size:]
	}
}
