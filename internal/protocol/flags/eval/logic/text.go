package logic

import (
	"bytes"
	"errors"
	"strconv"
)

// VariantName returns the name of the variant that a result selects. Only strings, booleans and numbers select one.
func VariantName(result any) (string, bool) {
	switch v := result.(type) {
	case string:
		return v, true
	case bool:
		return strconv.FormatBool(v), true
	}

	if n, ok := asNumber(result); ok {
		return string(n.append(nil)), true
	}
	return "", false
}

func (m *Machine) text(v any) string {
	if s, ok := v.(string); ok {
		return s
	}
	return string(m.appendText(nil, v))
}

func (m *Machine) appendText(b []byte, v any) []byte {
	before := len(b)
	if s, ok := v.(string); ok {
		b = append(b, s...)
	} else if n, ok := asNumber(v); ok {
		b = n.append(b)
	} else if v != nil {
		m.failType("a string", v)
	}

	m.Spend((len(b) - before) / bytesPerStep)
	return b
}

// join implements cat. Like flagd, it trims surrounding white space if there are several arguments.
// The result is valid until the next call.
func (m *Machine) join(args []any) []byte {
	b := m.textBuf[:0]
	for i := 0; i < len(args) && m.err == nil; i++ {
		b = m.appendText(b, args[i])
	}

	if len(args) > 1 {
		return bytes.TrimSpace(b)
	}
	return b
}

func (m *Machine) substr(_ *node, args []any) any {
	s := m.text(args[0])
	if !m.Spend(4 * len(s) / bytesPerStep) {
		return nil
	}

	runes, start := []rune(s), m.toInt(args[1])
	if start < 0 {
		start += len(runes)
	}
	if start < 0 || start > len(runes) {
		return s
	}

	runes = runes[start:]
	count := len(runes)

	if len(args) == 3 {
		if count = min(count, m.toInt(args[2])); count < 0 {
			count += len(runes)
		}
	}

	if count < 0 {
		m.Fail(errors.New("substr ends before it starts"))
		return nil
	}
	return string(runes[:count])
}

// affix returns the implementation of "starts_with" or "ends_with".
func affix(has func(s, affix string) bool) func(*Machine, *node, []any) any {
	return func(_ *Machine, _ *node, args []any) any {
		if s, affix, ok := bothStrings(args[0], args[1]); ok && len(args) == 2 {
			return has(s, affix)
		}
		return nil
	}
}
