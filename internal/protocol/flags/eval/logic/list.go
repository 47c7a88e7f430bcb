package logic

import (
	"errors"
	"slices"
	"strings"
)

// in implements the operator "in": list membership, or a substring test if the second argument is a string.
func (m *Machine) in(n *node, args []any) any {
	if len(args) < 2 {
		return false
	}

	s, isString := args[0].(string)
	if set, _ := n.value.(stringSet); set != nil && (isString || args[0] == nil) {
		_, found := set[s]
		return found && isString
	}

	switch within := args[1].(type) {
	case string:
		if !isString {
			m.failType("a string", args[0])
		}
		return strings.Contains(within, s)
	case []any:
		return slices.ContainsFunc(within, func(element any) bool { return m.matches(args[0], m.read(element)) || m.err != nil })
	}

	return false
}

// matches compares v with an element of the list of an "in". An element that is a list is a range of numbers.
func (m *Machine) matches(v, element any) bool {
	if bounds, ok := element.([]any); ok {
		if len(bounds) < 2 {
			m.Fail(errors.New("a range needs two numbers"))
			return false
		}

		m.Spend(cost(v))
		n := m.operand(v)
		atMost := func(a, b number) bool { return a == b || a.less(b) }
		return atMost(m.operand(m.read(bounds[0])), n) && atMost(n, m.operand(m.read(bounds[1])))
	}

	if n, ok := asNumber(v); ok {
		return n == m.operand(element)
	}
	return m.strictEqual(v, element)
}

// inKeys reports whether an attribute is in the key list of a segment. A number matches the key with the same decimal text.
func (m *Machine) inKeys(n *node) any {
	keys, _ := n.value.(stringSet)
	v := m.eval(&n.args[0])
	found := false

	if s, ok := v.(string); ok {
		_, found = keys[s]
	} else if number, ok := asNumber(v); ok {
		_, found = keys[string(number.append(m.textBuf[:0]))]
	}

	if m.tracing() {
		m.Trace.Addf("%s in the segment's keys is %t", n.args[0].describe(v), found)
	}
	return found
}

// contains implements contains_all, contains_any and contains_none.
func (m *Machine) contains(n *node, args []any) any {
	all := n.op.name == "contains_all"
	none := n.op.name == "contains_none"
	if len(args) != 2 {
		return none
	}

	have, okHave := args[0].([]any)
	want, okWant := args[1].([]any)
	if !okHave || !okWant {
		return none
	}

	for i := 0; i < len(want) && m.err == nil; i++ {
		v := m.read(want[i])
		if found := slices.ContainsFunc(have, func(h any) bool { return m.strictEqual(v, m.read(h)) || m.err != nil }); found != all {
			return found && !none
		}
	}
	return all || none
}

func (m *Machine) merge(_ *node, args []any) any {
	merged := []any{}
	for _, arg := range args {
		if list, ok := arg.([]any); !ok {
			merged = append(merged, arg)
		} else if m.Spend(len(list)) {
			merged = append(merged, list...)
		}
	}
	return merged
}

// elements returns the list that a loop runs over, given the value of its first argument.
func (m *Machine) elements(loop *node, v any) []any {
	list, ok := v.([]any)
	if !ok && v != nil && loop.args[0].op != nil {
		m.failType("a list", v)
	}
	if !m.Spend(len(list)) {
		return nil
	}
	return list
}

// evalBody evaluates the second argument of a loop for an element.
func (m *Machine) evalBody(loop *node, element any) any {
	data := m.data
	m.data = element
	v := m.eval(&loop.args[1])
	m.data = data
	return v
}

// evalCondition evaluates the body of a loop as a condition. Unlike with evalBody, the body can also read the enclosing scopes.
func (m *Machine) evalCondition(loop *node, element any) bool {
	m.outer = append(m.outer, m.data)
	v := m.evalBody(loop, element)
	m.outer = m.outer[:len(m.outer)-1]
	return truthy(v)
}

// collect implements map and filter.
func (m *Machine) collect(n *node) any {
	results := []any{}
	if len(n.args) < 2 {
		return results
	}

	for _, element := range m.elements(n, m.eval(&n.args[0])) {
		if element = m.read(element); n.op.name == "map" {
			results = append(results, m.evalBody(n, element))
		} else if m.evalCondition(n, element) {
			results = append(results, element)
		}
	}
	return results
}

// quantify implements all, some and none. In JsonLogic, all is false for an empty list.
func (m *Machine) quantify(n *node) any {
	var list []any
	v := m.eval(&n.args[0])
	if truthy(v) {
		list = m.elements(n, v)
	}

	all := n.op.name == "all"
	decided := slices.ContainsFunc(list, func(element any) bool { return m.evalCondition(n, m.read(element)) != all })
	result := decided == (n.op.name == "some") && (!all || len(list) > 0)
	if m.tracing() {
		m.Trace.Addf("%s of %s meet the condition: %t", n.op.name, n.args[0].describe(v), result)
	}
	return result
}

// reduce implements the operator "reduce" as flagd does: the accumulator keeps the type of its initial value, nulls are skipped, and a
// missing list gives 0.
func (m *Machine) reduce(n *node) any {
	if len(n.args) < 3 {
		return 0
	}

	accumulator := m.eval(&n.args[2])
	if accumulator == nil || !isScalar(accumulator) {
		m.failType("a boolean, a number or a string", accumulator)
	}

	list := m.elements(n, m.eval(&n.args[0]))
	if list == nil || !m.Spend(objectCost) {
		return 0
	}

	data := map[string]any{}
	for _, element := range list {
		if element = m.read(element); element == nil {
			continue
		}

		data["current"], data["accumulator"] = element, accumulator
		switch v := m.evalBody(n, data); accumulator.(type) {
		case bool:
			accumulator = truthy(v)
		case string:
			accumulator = m.text(v)
		default:
			accumulator = m.operand(v).value()
		}
	}

	return accumulator
}
