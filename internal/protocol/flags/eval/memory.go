package eval

import "github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"

// objectMemory is the approximate size of a small Go map, in bytes.
// elementMemory is the approximate size of one map entry, list element or compiled rule node, in bytes.
const objectMemory, elementMemory = 320, 64

// Memory estimates the memory that the items use, in bytes. The size of their JSON is a poor proxy: a few bytes can become a map.
func (s *Set) Memory() int64 {
	if s == nil {
		return 0
	}
	return s.memory
}

// valueMemory estimates the memory that a parsed value uses, in bytes, excluding the contents of its strings.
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

// ruleMemory estimates the memory that a compiled JsonLogic rule uses, in bytes. An operation is a map in the parsed JSON, but
// compiles to a smaller syntax tree node.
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
