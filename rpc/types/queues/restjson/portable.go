package restjson

import (
	"bytes"
	"strconv"
	"unicode/utf16"
)

// Common parsers have limits: Ruby's allows 100 levels of nesting, and Java's Jackson allows 1,000 digits in a number.
const maxDepth, maxDigits = 90, 1000

// portable reports whether common parsers accept text, which must be valid JSON. A payload that they reject would make the whole
// response unreadable, including the other tasks in it.
func portable(text []byte) bool {
	depth := 0
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			for i++; text[i] != '"'; i++ {
				if text[i] != '\\' {
					continue
				}

				size, lone := escapeAt(text[i:])
				if lone {
					return false
				}
				i += size - 1
			}
		case c == '[' || c == '{':
			if depth++; depth > maxDepth {
				return false
			}
		case c == ']' || c == '}':
			depth--
		case '0' <= c && c <= '9':
			size := len(text[i:]) - len(bytes.TrimLeft(text[i:], "0123456789.eE+-"))
			if size > maxDigits {
				return false
			}

			if _, err := strconv.ParseFloat(string(text[i:i+size]), 64); err != nil { // too large for a double
				return false
			}
			i += size - 1
		}
	}

	return true
}

// escapeAt returns the length of the escape sequence at the start of text, and whether it is an unpaired surrogate.
func escapeAt(text []byte) (size int, lone bool) {
	const unitSize = len(`\u0000`)
	unit := func(at int) rune {
		if len(text) < at+unitSize || !bytes.HasPrefix(text[at:], []byte(`\u`)) {
			return 0
		}
		n, _ := strconv.ParseUint(string(text[at+2:at+unitSize]), 16, 16) // an error yields 0, which is not a surrogate
		return rune(n)
	}

	switch {
	case !utf16.IsSurrogate(unit(0)):
		return min(2, len(text)), false
	case utf16.DecodeRune(unit(0), unit(unitSize)) == '\uFFFD':
		return unitSize, true
	}
	return 2 * unitSize, false
}
