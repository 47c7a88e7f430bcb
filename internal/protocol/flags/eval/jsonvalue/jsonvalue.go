// Package jsonvalue parses hand-written JSON. Unlike encoding/json, it keeps 64-bit integers exact, rejects
// duplicate keys, and can find the line number of a value.
//
// A value is nil, a bool, a string, a number, a []any or a map[string]any. A number is an int64 if it fits, otherwise a uint64 if it
// fits, and otherwise a float64.
package jsonvalue

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Error is an error at a position in a JSON text.
type Error struct {
	Pointer      string // RFC 6901
	Line, Column int    // from 1; 0 if only the pointer is known
	Message      string
}

func (e *Error) Error() string { return e.Message }

// Errorf returns an *Error for the value at pointer.
func Errorf(pointer, format string, args ...any) error {
	return &Error{Pointer: pointer, Message: fmt.Sprintf(format, args...)}
}

// Member returns the pointer to a member of the object at pointer.
func Member(pointer, key string) string {
	return pointer + "/" + strings.ReplaceAll(strings.ReplaceAll(key, "~", "~0"), "/", "~1")
}

// Element returns the pointer to an element of the list at pointer.
func Element(pointer string, i int) string { return pointer + "/" + strconv.Itoa(i) }

// Parse reads a value with at most maxDepth levels of lists and objects. Its errors are of type *Error.
func Parse(text []byte, maxDepth int) (any, error) {
	r := reader{text: text}
	if !json.Valid(text) {
		err := json.Unmarshal(text, new(json.RawMessage))
		if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
			r.offset = max(int(syntax.Offset)-1, 0)
		}
		return nil, r.errorAt(r.offset, fmt.Sprintf("invalid JSON: %v", err))
	}

	v, err := r.value(maxDepth)
	if err != nil {
		return nil, err
	}
	return v, nil
}

// Format returns a value as compact JSON with sorted keys. It returns "null" for a value that JSON cannot represent.
func Format(v any) string {
	if s, ok := v.(string); ok && !strings.ContainsFunc(s, mayNeedEscape) {
		return `"` + s + `"`
	}

	var b strings.Builder
	encoder := json.NewEncoder(&b)
	encoder.SetEscapeHTML(false)
	if encoder.Encode(v) != nil {
		return "null"
	}
	return strings.TrimSuffix(b.String(), "\n")
}

func mayNeedEscape(r rune) bool { return r < ' ' || r > '~' || r == '"' || r == '\\' }

// Number returns f as an integer if it is whole and fits in 64 bits.
func Number(f float64) any {
	switch {
	case f != math.Trunc(f) || f < -0x1p63 || f >= 0x1p64:
		return f
	case f < 0x1p63:
		return int64(f)
	}
	return uint64(f)
}

// Locate returns the position of the member or element at pointer, or of its closest ancestor if it does not exist. It returns zeros
// if text is not JSON.
func Locate(text []byte, pointer string) (line, column int) {
	if !json.Valid(text) {
		return 0, 0
	}

	r := reader{text: text}
	r.peek()

	found := r.offset
	for _, part := range strings.Split(pointer, "/")[1:] {
		at, ok := r.enter("/" + part)
		if !ok {
			break
		}
		found = at
	}
	return r.position(found)
}

// reader walks over a text that is known to be valid JSON.
type reader struct {
	text   []byte
	offset int
}

func (r *reader) position(at int) (line, column int) {
	before := r.text[:at]
	return bytes.Count(before, []byte{'\n'}) + 1, utf8.RuneCount(before[bytes.LastIndexByte(before, '\n')+1:]) + 1
}

func (r *reader) errorAt(at int, message string) *Error {
	line, column := r.position(at)
	return &Error{Line: line, Column: column, Message: message}
}

func isSeparator(c byte) bool { return c <= ' ' || c == ',' || c == ':' }
func opens(c byte) bool       { return c == '{' || c == '[' }
func closes(c byte) bool      { return c == '}' || c == ']' }

// peek moves to the next token and returns its first byte.
func (r *reader) peek() byte {
	for isSeparator(r.text[r.offset]) {
		r.offset++
	}
	return r.text[r.offset]
}

// token consumes and returns the next token.
func (r *reader) token() []byte {
	c := r.peek()
	start := r.offset
	r.offset++

	switch {
	case c == '"':
		for ; r.text[r.offset] != '"'; r.offset++ {
			if r.text[r.offset] == '\\' {
				r.offset++
			}
		}
		r.offset++
	case !opens(c) && !closes(c):
		for r.offset < len(r.text) && !isSeparator(r.text[r.offset]) && !closes(r.text[r.offset]) {
			r.offset++
		}
	}

	return r.text[start:r.offset]
}

func unquote(token []byte) string {
	if bytes.IndexByte(token, '\\') >= 0 || !utf8.Valid(token) {
		var s string
		if json.Unmarshal(token, &s) == nil {
			return s
		}
	}
	return string(token[1 : len(token)-1])
}

// enter descends into the next value, moves to the child identified by pointer (such as "/a"), and returns that child's offset.
func (r *reader) enter(pointer string) (start int, ok bool) {
	c := r.token()[0]
	for i := 0; opens(c) && !closes(r.peek()); i++ {
		start = r.offset
		if (c == '{' && Member("", unquote(r.token())) == pointer) || (c == '[' && Element("", i) == pointer) {
			return start, true
		}
		r.skip()
	}
	return 0, false
}

// skip consumes the next value, including its children.
func (r *reader) skip() {
	if opens(r.token()[0]) {
		for !closes(r.peek()) {
			r.skip()
		}
		r.offset++
	}
}

// value parses the next value, which may have at most depth levels of lists and objects.
func (r *reader) value(depth int) (any, *Error) {
	token := r.token()
	if opens(token[0]) && depth == 0 {
		return nil, r.errorAt(r.offset-1, "lists and objects are nested too deeply")
	}

	switch token[0] {
	case '{':
		return r.object(depth - 1)
	case '[':
		return r.list(depth - 1)
	case '"':
		return unquote(token), nil
	case 't', 'f':
		return token[0] == 't', nil
	case 'n':
		return nil, nil
	}

	if i, err := strconv.ParseInt(string(token), 10, 64); err == nil {
		return i, nil
	}
	if u, err := strconv.ParseUint(string(token), 10, 64); err == nil {
		return u, nil
	}

	f, err := parseFloat(string(token))
	if err != nil {
		return nil, r.errorAt(r.offset-len(token), "the number is too large")
	}
	return Number(f), nil
}

// parseFloat parses a JSON number. It uses big.Rat for exponents near the smallest float64, where strconv is so slow that a list
// of such numbers would take seconds.
func parseFloat(s string) (float64, error) {
	if i := strings.IndexAny(s, "eE"); i >= 0 && len(s) < 100 {
		if exponent, _ := strconv.Atoi(s[i+1:]); exponent < -200 && exponent > -450 {
			if exact, ok := new(big.Rat).SetString(s); ok {
				f, _ := exact.Float64()
				return f, nil
			}
		}
	}
	return strconv.ParseFloat(s, 64)
}

func (r *reader) object(depth int) (any, *Error) {
	object := map[string]any{}
	for r.peek() != '}' {
		start := r.offset
		key := unquote(r.token())
		var err *Error

		if _, ok := object[key]; ok {
			err = r.errorAt(start, fmt.Sprintf("duplicate key %.64q", key))
		} else {
			object[key], err = r.value(depth)
		}

		if err != nil {
			err.Pointer = Member("", key) + err.Pointer
			return nil, err
		}
	}

	r.offset++
	return object, nil
}

func (r *reader) list(depth int) (any, *Error) {
	list := []any{}
	for r.peek() != ']' {
		v, err := r.value(depth)
		if err != nil {
			err.Pointer = Element("", len(list)) + err.Pointer
			return nil, err
		}
		list = append(list, v)
	}

	r.offset++
	return list, nil
}
