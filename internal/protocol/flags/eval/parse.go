package eval

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

const (
	maxKeyBytes        = 256
	maxDefinitionBytes = 1 << 20 // in canonical form
	maxTextBytes       = 4 << 20 // of a definition as written
	maxContextBytes    = 1 << 20
	maxSettingsBytes   = 4 << 10 // small, because every result includes the settings' metadata
	maxNesting         = 100
	maxSegmentKeys     = 10_000
	maxOwners          = 100
)

// The values of the setting "split". It selects which flagd version's hash algorithm is used for percentage splits.
const (
	CurrentSplit = "flagd-0.19"
	OlderSplit   = "flagd-0.15"
	// OlderSplitEverywhere is OlderSplit for a project whose in-process flagd providers also use the older algorithm.
	OlderSplitEverywhere = "flagd-0.15-in-process"
)

// Parse validates and compiles a definition. Its errors are of type *Error. References to other items are validated later, by Set.Check.
func Parse(name Name, text []byte) (*Item, error) {
	if len(text) > maxTextBytes {
		return nil, &Error{Name: name, Message: fmt.Sprintf("the definition is larger than %d bytes", maxTextBytes)}
	}

	v, err := jsonvalue.Parse(text, maxNesting)
	if err != nil {
		return nil, withPosition(name, text, err)
	}

	item, err := compile(name, v)
	if err != nil {
		return nil, withPosition(name, text, err)
	}
	return item, nil
}

// ParseContext reads an evaluation context, keeping 64-bit integers exact. Empty input and JSON null both yield an empty context.
// Its errors are of type *Error.
func ParseContext(text []byte) (map[string]any, error) {
	if len(text) > maxContextBytes {
		return nil, &Error{Message: fmt.Sprintf("the context is larger than %d bytes", maxContextBytes)}
	}
	if trimmed := bytes.TrimSpace(text); len(trimmed) == 0 || string(trimmed) == "null" {
		return map[string]any{}, nil
	}

	v, err := jsonvalue.Parse(text, maxNesting)
	if err != nil {
		return nil, withPosition(Name{}, text, err)
	}

	context, ok := v.(map[string]any)
	if !ok {
		return nil, &Error{Message: "the context must be an object, not " + logic.TypeOf(v)}
	}
	return context, nil
}

// compile validates a parsed definition and returns its item. It rewrites definition to the canonical form in place.
func compile(name Name, definition any) (*Item, error) {
	p := parser{item: &Item{Name: name}, used: map[Name]bool{}}
	root := field{value: definition}
	limit := maxDefinitionBytes

	switch {
	case name == Name{Kind: Settings}:
		p.settings(root)
		limit = maxSettingsBytes
	case name.Key == "." || name.Key == "..":
		p.failf("", "%q cannot be a key, because HTTP clients remove it from URLs", name.Key)
	case name.Kind == Flag:
		p.checkKey("", name.Key)
		p.flag(root)
	case name.Kind == Segment:
		p.checkKey("", name.Key)
		p.segment(root)
	default:
		p.failf("", "an item is a flag, a segment, or the settings, which have no key")
	}

	if p.item.JSON = jsonvalue.Format(definition); len(p.item.JSON) > limit {
		p.failf("", "the definition is larger than %d bytes", limit)
	}

	p.item.memoryBytes += objectMemory + 2*len(p.item.JSON) // doubled: the JSON text, plus the strings parsed from it
	return p.item, p.err
}

// parser reads a definition into an item. It records the first error and continues with zero values.
type parser struct {
	item *Item
	used map[Name]bool
	err  error
}

// field is a value and its JSON pointer. The value is nil if the field is absent.
type field struct {
	value   any
	pointer string
}

func (p *parser) failf(pointer, format string, args ...any) {
	if p.err == nil {
		p.err = jsonvalue.Errorf(pointer, format, args...)
	}
}

// optional returns the value of a field, or the zero value if it is absent.
func optional[T any](p *parser, f field) T {
	v, ok := f.value.(T)
	if !ok && f.value != nil {
		p.failf(f.pointer, "must be %s, not %s", logic.TypeOf(v), logic.TypeOf(f.value))
	}
	return v
}

// object is a JSON object with a fixed set of fields.
type object struct {
	values        map[string]any
	pointer       string
	originalNames map[string]string // maps camel-case names to the snake-case names in the input, for error positions
}

func (o object) get(name string) field {
	return field{o.values[name], o.pointer + "/" + cmp.Or(o.originalNames[name], name)}
}

var camelCase = map[string]string{"default_variant": "defaultVariant", "off_variant": "offVariant", "bucket_by": "bucketBy"}

// object checks the names of an object's fields, changes them to camel case, and removes fields that are null.
func (p *parser) object(f field, names ...string) object {
	if f.value == nil {
		p.failf(f.pointer, "must be an object, not null")
	}

	o := object{optional[map[string]any](p, f), f.pointer, map[string]string{}}
	for _, key := range sortedKeys(o.values) {
		name := cmp.Or(camelCase[key], key)
		v := o.values[key]
		switch {
		case !slices.Contains(names, name):
			p.failf(jsonvalue.Member(f.pointer, key), "unknown field %.64q; the fields are %s", key, strings.Join(names, ", "))
		case v == nil:
			delete(o.values, key)
		case name != key && o.values[name] != nil:
			p.failf(jsonvalue.Member(f.pointer, key), "duplicate of %q", name)
		case name != key:
			o.values[name], o.originalNames[name] = v, key
			delete(o.values, key)
		}
	}

	return o
}

func sortedKeys(m map[string]any) []string { return slices.Sorted(maps.Keys(m)) }

func (p *parser) list(f field, limit int) []field {
	values := optional[[]any](p, f)
	if len(values) > limit {
		p.failf(f.pointer, "has %d elements; at most %d are allowed", len(values), limit)
		return nil
	}

	fields := make([]field, len(values))
	for i, v := range values {
		fields[i] = field{v, jsonvalue.Element(f.pointer, i)}
	}
	return fields
}

// requiredString returns the value of a string field, and records an error if it is missing or empty.
func (p *parser) requiredString(f field) string {
	s := optional[string](p, f)
	if s == "" {
		p.failf(f.pointer, "is missing or empty")
	}
	return s
}

// either reads an optional field with two allowed values, yes and no, and reports whether its value is yes.
func (p *parser) either(f field, yes, no string) bool {
	if f.value != nil && f.value != yes && f.value != no {
		p.failf(f.pointer, "must be %q or %q, not %s", yes, no, logic.Describe(f.value))
	}
	return f.value == yes
}

func (p *parser) checkKey(pointer, key string) {
	if key == "" || len(key) > maxKeyBytes || !utf8.ValidString(key) || strings.ContainsFunc(key, unicode.IsControl) {
		p.failf(pointer, "a name must have 1 to %d bytes of UTF-8 without control characters", maxKeyBytes)
	}
}

// addReference records that the item refers to another item.
func (p *parser) addReference(name Name, pointer string) {
	p.checkKey(pointer, name.Key)
	if !p.used[name] {
		p.used[name] = true
		p.item.refs = append(p.item.refs, reference{name, pointer})
		p.item.memoryBytes += 2*elementMemory + len(pointer) + len(name.Key) + len(p.item.Key)
	}
}

// rule compiles a JsonLogic rule and records its references. It returns nil if the field is absent or invalid.
func (p *parser) rule(f field) *logic.Rule {
	if f.value == nil || p.err != nil {
		return nil
	}

	rule, err := logic.Compile(f.value, f.pointer)
	if err != nil {
		p.err = err
		return nil
	}

	p.item.memoryBytes += ruleMemory(f.value)
	for _, ref := range rule.Refs {
		p.addReference(Name{Segment, ref.Name}, ref.Pointer)
	}

	p.item.dependsOnTime = p.item.dependsOnTime || rule.DependsOnTime
	p.item.rulesReadClock = p.item.rulesReadClock || rule.DependsOnTime
	return rule
}

// annotations reads the fields that do not affect which variant is served.
func (p *parser) annotations(o object) {
	n := notes{description: optional[string](p, o.get("description"))}
	for _, owner := range p.list(o.get("owners"), maxOwners) {
		n.owners = append(n.owners, p.requiredString(owner))
	}

	if n.description != "" || n.owners != nil {
		p.item.notes = &n
	}

	metadata := optional[map[string]any](p, o.get("metadata"))
	if len(metadata) == 0 {
		delete(o.values, "metadata")
		return
	}

	for _, key := range sortedKeys(metadata) {
		if _, ok := logic.VariantName(metadata[key]); !ok {
			p.failf(jsonvalue.Member("/metadata", key), "must be a boolean, a string or a number")
		}
	}

	p.item.metadata = metadata
	p.item.memoryBytes += valueMemory(metadata)
}

func (p *parser) settings(root field) {
	o := p.object(root, "split", "metadata")
	p.annotations(o)
	p.item.providersUseOldSplit = o.values["split"] == OlderSplitEverywhere
	p.item.oldSplit = p.item.providersUseOldSplit || p.either(o.get("split"), OlderSplit, CurrentSplit)
}

func (p *parser) segment(root field) {
	o := p.object(root, "keys", "attribute", "rule", "description", "owners")
	p.annotations(o)
	p.item.rule = p.rule(o.get("rule"))
	attribute := cmp.Or(optional[string](p, o.get("attribute")), logic.TargetingKey)

	keys := o.get("keys")
	for _, key := range p.list(keys, maxSegmentKeys) {
		p.requiredString(key)
		p.item.memoryBytes += elementMemory
	}

	if keys.value != nil {
		p.item.rule = logic.Keys(attribute, optional[[]any](p, keys), p.item.rule)
		p.item.dependsOnTime = p.item.rule.DependsOnTime
		p.item.rulesReadClock = p.item.rule.DependsOnTime
	} else if p.item.rule == nil {
		p.failf("", "a segment needs keys, a rule, or both")
	}
}
