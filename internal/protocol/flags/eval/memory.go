package eval

import "github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"

// The approximate bytes of a small Go map, and of a member, an element or a node of a rule.
const objectMemory, elementMemory = 320, 64

// Memory estimates the memory that the items use, in bytes. The size of their JSON is a poor proxy: a few bytes can become a map.
func (s *Set) Memory() int64 {
	if s == nil {
		return 0
	}
	return s.memory
}

// valueMemory estimates the bytes of a parsed value, without the text of its strings.
func valueMemory(v any) (bytes int) {
	switch v := v.(type) {
	case []any:
		for _, element := range v {
			bytes += elementMemory + valueMemory(element)
		}
	case map[string]any:
		bytes = objectMemory
		for _, member := range v {
			bytes += elementMemory + valueMemory(member)
		}
	}
	return bytes
}

// ruleMemory estimates the bytes of a compiled rule. Its operations are nodes, which are smaller than maps.
func ruleMemory(rule any) (bytes int) {
	if _, argument, ok := logic.Operation(rule); ok {
		return elementMemory + ruleMemory(argument)
	}

	list, ok := rule.([]any)
	if !ok {
		return valueMemory(rule)
	}

	for _, element := range list {
		bytes += elementMemory + ruleMemory(element)
	}
	return bytes
}
