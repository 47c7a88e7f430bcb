package logic

import (
	"math"
	"strings"
)

// TypeOf returns the JSON type of a value as a phrase for error messages, such as "a number".
func TypeOf(v any) string {
	switch v.(type) {
	case nil:
		return "null"
	case bool:
		return "a boolean"
	case string:
		return "a string"
	case int, int64, uint64, float64:
		return "a number"
	case []any:
		return "a list"
	}
	return "an object"
}

func isScalar(v any) bool {
	switch v.(type) {
	case []any, map[string]any:
		return false
	}
	return true
}

// truthy reports whether v is truthy in JsonLogic. The falsy values are false, null, 0, "", [] and {}.
func truthy(v any) bool {
	switch v := v.(type) {
	case bool:
		return v
	case string:
		return v != ""
	case []any:
		return len(v) > 0
	case map[string]any:
		return len(v) > 0
	}

	n, _ := asNumber(v)
	return n.f != 0
}

// coerce converts v to a number for a comparison, much as JavaScript does.
func (m *Machine) coerce(v any) number {
	n, ok := asNumber(v)
	switch v := v.(type) {
	case nil:
		return number{}
	case bool:
		if v {
			return number{f: 1}
		}
		return number{}
	case string:
		if strings.TrimSpace(v) == "" {
			return number{}
		}
		n, ok = m.parseNumber(v)
	}

	if !ok {
		return number{f: math.NaN()}
	}
	return n
}

func bothStrings(a, b any) (x, y string, ok bool) {
	if x, ok = a.(string); ok {
		y, ok = b.(string)
	}
	return x, y, ok
}

// equal implements ==. Lists and objects are not equal to anything.
func (m *Machine) equal(a, b any) bool {
	if order, ok := compareTimes(a, b); ok {
		return order == 0
	}
	return m.looseEqual(a, b)
}

// looseEqual compares two values with type coercion. Unlike equal, it treats timestamps as ordinary strings.
func (m *Machine) looseEqual(a, b any) bool {
	if x, y, ok := bothStrings(a, b); ok {
		return x == y
	}
	return (a == nil) == (b == nil) && m.coerce(a) == m.coerce(b)
}

// strictEqual implements ===.
func (m *Machine) strictEqual(a, b any) bool { return TypeOf(a) == TypeOf(b) && m.looseEqual(a, b) }

func (m *Machine) less(a, b any) bool {
	if order, ok := compareTimes(a, b); ok {
		return order < 0
	}
	if x, y, ok := bothStrings(a, b); ok {
		return x < y
	}
	return m.coerce(a).less(m.coerce(b))
}

// truthinessIs returns the implementation of !! if want is true, and of ! otherwise.
func truthinessIs(want bool) func(*Machine, *node, []any) any {
	return func(_ *Machine, _ *node, args []any) any { return (len(args) > 0 && truthy(args[0])) == want }
}

// equality returns the implementation of an equality operator if want is true, and of its negation otherwise.
func equality(same func(m *Machine, a, b any) bool, want bool) func(*Machine, *node, []any) any {
	return func(m *Machine, _ *node, args []any) any {
		return (len(args) >= 2 && same(m, args[0], args[1])) == want
	}
}

// ordering returns the implementation of <, <=, > or >=. With three arguments, it tests whether the second is between the others.
func ordering(before func(m *Machine, a, b any) bool) func(*Machine, *node, []any) any {
	return func(m *Machine, _ *node, args []any) any {
		return len(args) >= 2 && before(m, args[0], args[1]) && (len(args) != 3 || before(m, args[1], args[2]))
	}
}
