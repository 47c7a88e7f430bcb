package logic

import (
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

// Paths with a fixed meaning. A context cannot override those under $flagd.
const (
	TargetingKey = "targetingKey"
	FlagKey      = builtinsKey + ".flagKey"
	Timestamp    = builtinsKey + ".timestamp"
	builtinsKey  = "$flagd"
)

// ErrContext means that a rule read a context value that JSON cannot represent.
var ErrContext = errors.New("the context has a value that cannot be converted to JSON")

// rootScope is a sentinel for the context together with $flagd. It avoids copying the context to add $flagd.
type rootScope struct{}

// inRootScope reports whether variables resolve against the context, as opposed to the element of a loop.
func (m *Machine) inRootScope() bool {
	_, ok := m.data.(rootScope)
	return ok
}

// ReadsBuiltins reports whether a var with this argument may read $flagd: its path contains $flagd or is computed.
func ReadsBuiltins(argument any) bool {
	if list, _ := argument.([]any); len(list) > 0 {
		argument = list[0]
	}
	path, _ := argument.(string)
	_, _, computed := Operation(argument)
	return computed || strings.Contains(path, builtinsKey)
}

// variable implements var. Inside a loop, the enclosing data takes precedence over the loop's element, unless the path is
// empty or starts with a dot.
func (m *Machine) variable(n *node) (v any) {
	if len(m.outer) == 0 {
		return m.resolve(n)
	}

	data := m.data
	outer := m.outer
	m.outer = nil

	if path := n.attribute(); !n.bare || (n.args[0].value != "" && !strings.HasPrefix(path, ".")) {
		for i := 0; i < len(outer) && v == nil; i++ {
			m.data = outer[i]
			v = m.resolve(n)
		}
	}

	if m.data = data; v == nil {
		v = m.resolve(n)
	}

	m.outer = outer
	return v
}

// resolve evaluates a "var" against the current data. Its second argument, if any, is the default value.
func (m *Machine) resolve(n *node) any {
	args := m.arguments(n)
	if len(args) == 0 {
		return m.lookup("")
	}

	v := m.lookup(m.text(args[0]))
	switch {
	case args[0] == nil && !isScalar(v):
		return nil
	case v == nil && len(args) == 2:
		return args[1]
	}
	return v
}

// lookup resolves a dot-separated path against the current data.
func (m *Machine) lookup(path string) any {
	if m.inRootScope() {
		switch path {
		case FlagKey:
			return m.flagKey
		case Timestamp:
			return m.Now
		}
	}

	v := m.data
	for path != "" && v != nil {
		var part string
		if part, path, _ = strings.Cut(path, "."); part != "" {
			v = m.read(m.child(v, part))
		}
	}

	if _, ok := v.(rootScope); !ok {
		m.Spend(cost(v))
		return v
	}

	// A rule that reads the whole context gets it without $flagd, so only explicit references to $flagd can depend on the time.
	return m.Context
}

func (m *Machine) child(parent any, name string) any {
	switch parent := parent.(type) {
	case rootScope:
		if name == builtinsKey && m.Spend(objectCost) {
			return map[string]any{"flagKey": m.flagKey, "timestamp": m.Now}
		}
		return m.child(m.Context, name)
	case map[string]any:
		return parent[name]
	case []any:
		if i, err := strconv.Atoi(name); err == nil && i >= 0 && i < len(parent) {
			return parent[i]
		}
	}

	return nil
}

// Building an object costs objectCost evaluation steps, plus memberCost for each of its members.
const objectCost, memberCost = 20, 4

// read converts the top level of a Go value to a JSON value, but leaves an int as it is. Conversion is lazy: every member and
// element must be passed to read before use. A rule therefore pays only for the part of the context that it reads, and
// cyclic values are harmless.
func (m *Machine) read(v any) any {
	if !m.Spend(cost(v)) {
		return nil
	}

	switch v.(type) {
	case nil, bool, string, int, int64, uint64, float64, []any, map[string]any:
		return v
	case json.Number, json.Marshaler, encoding.TextMarshaler, float32, []byte:
		return m.marshal(v)
	}

	switch r := reflect.ValueOf(v); {
	case r.CanInt():
		return r.Int()
	case r.CanUint():
		return r.Uint()
	case r.Kind() == reflect.String:
		return m.read(r.String())
	case r.Kind() == reflect.Slice && !r.IsNil():
		if !m.Spend(r.Len()) {
			return nil
		}

		list := make([]any, r.Len())
		for i := range list {
			list[i] = r.Index(i).Interface()
		}
		return list
	case r.Kind() == reflect.Map && !r.IsNil() && r.Type().Key().Kind() == reflect.String:
		if !m.Spend(objectCost + memberCost*r.Len()) {
			return nil
		}

		object := make(map[string]any, r.Len())
		for i := r.MapRange(); i.Next(); {
			object[i.Key().String()] = i.Value().Interface()
		}
		return object
	}

	return m.marshal(v)
}

// marshal converts a Go value to a JSON value by encoding and parsing it.
func (m *Machine) marshal(v any) (value any) {
	var err error
	defer func() {
		if recover() != nil || err != nil { // the caller's MarshalJSON may panic
			m.Fail(fmt.Errorf("%w: %T", ErrContext, v))
		}
	}()

	text, err := json.Marshal(v)
	if err == nil && m.Spend(len(text)) {
		value, err = jsonvalue.Parse(text, maxDepth)
	}
	return value
}

// missingPaths returns the paths that have no value in the current data.
func (m *Machine) missingPaths(paths []any) []any {
	absent := []any{}
	for i := 0; i < len(paths) && m.err == nil; i++ {
		if path := m.read(paths[i]); path == nil || m.lookup(m.text(path)) == nil {
			absent = append(absent, path)
		}
	}
	return absent
}

func (m *Machine) missing(_ *node, args []any) any { return m.missingPaths(args) }

func (m *Machine) missingSome(_ *node, args []any) any {
	paths, _ := args[1].([]any)
	absent := m.missingPaths(paths)
	if len(paths)-len(absent) >= m.toInt(args[0]) {
		return []any{}
	}
	return absent
}

// set implements the operator "set": it returns a copy of an object with one member added or replaced.
func (m *Machine) set(_ *node, args []any) any {
	if len(args) == 0 {
		return nil
	}

	if object, ok := args[0].(map[string]any); ok && len(args) >= 3 {
		if key, ok := args[1].(string); ok && m.Spend(objectCost+memberCost*len(object)) {
			changed := make(map[string]any, len(object)+1)
			maps.Copy(changed, object)
			changed[key] = args[2]
			return changed
		}
	}
	return args[0]
}
