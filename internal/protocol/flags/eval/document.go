package eval

import (
	"bytes"
	"errors"
	"math"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

const schemaURL = "https://flagd.dev/schema/v0/flags.json"

// maxDocumentNesting is the nesting limit of a document, in which definitions are two levels below the root.
const maxDocumentNesting = maxNesting + 2

// ParseDocument reads a flagd document with Holdfast's extensions, and returns its settings (if it has any), segments
// and flags. Its errors are of type *Error. Set.Check validates references.
func ParseDocument(text []byte) ([]*Item, error) {
	entries, err := readDocument(text)
	if err != nil {
		return nil, withPosition(Name{}, text, err)
	}

	items := make([]*Item, len(entries))
	for i, e := range entries {
		if items[i], err = e.compile(); err != nil {
			if at, ok := errors.AsType[*jsonvalue.Error](err); ok {
				at.Pointer = e.inDocument(at.Pointer)
			}
			return nil, withPosition(e.name, text, err)
		}
		entries[i] = entry{} // the parsed JSON is much larger than the item
	}

	return items, nil
}

// Locate adds the line and column to an error from Check, given the definition of the item e.Name.
func (e *Error) Locate(definition []byte) {
	e.Line, e.Column = jsonvalue.Locate(definition, e.Pointer)
}

// LocateInDocument adds the line and column to an error from Check, given the whole document. It does nothing if the document
// does not contain the item e.Name.
func (e *Error) LocateInDocument(document []byte) {
	entries, _ := readDocument(document) // an invalid document has no entries
	for _, entry := range entries {
		if entry.name == e.Name {
			e.Pointer = entry.inDocument(e.Pointer)
			e.Locate(document)
		}
	}
}

// entry is a definition in a document.
type entry struct {
	field
	name          Name
	killedVariant string
}

// isEvaluator reports whether the entry is one of flagd's shared rules ($evaluators), which become segments.
func (e entry) isEvaluator() bool { return strings.HasPrefix(e.pointer, "/$evaluators/") }

func (e entry) compile() (*Item, error) {
	item, err := compile(e.name, e.value)
	item.Killed = e.killedVariant
	if err == nil && e.isEvaluator() && item.definition() == nil { // as a segment, the rule is one level deeper
		return nil, jsonvalue.Errorf("", "lists and objects are nested too deeply")
	}
	return item, err
}

// inDocument converts a JSON pointer that is relative to the definition to one that is relative to the document.
func (e entry) inDocument(pointer string) string {
	switch {
	case e.isEvaluator():
		return e.pointer + strings.TrimPrefix(pointer, "/rule")
	case e.name.Kind == Settings && pointer == "/split":
		return "/$split"
	}
	return e.pointer + pointer
}

var documentFields = []string{"$schema", "flags", "metadata", "$evaluators", "$segments", "$split", "$killed"}

// IsDocumentField reports whether a document may have a field of that name.
func IsDocumentField(name string) bool { return slices.Contains(documentFields, name) }

// readDocument splits a document into its definitions without compiling them.
func readDocument(text []byte) ([]entry, error) {
	v, err := jsonvalue.Parse(text, maxDocumentNesting)
	if err != nil {
		return nil, err
	}

	p := &parser{}
	o := p.object(field{value: v}, documentFields...)

	var entries []entry
	if split, metadata := o.values["$split"], o.values["metadata"]; split != nil || metadata != nil {
		entries = append(entries, entry{name: Name{Kind: Settings}, field: field{value: map[string]any{"split": split, "metadata": metadata}}})
	}
	for _, e := range p.entries(Segment, o.get("$evaluators")) {
		e.value = map[string]any{"rule": e.value}
		entries = append(entries, e)
	}
	entries = append(entries, p.entries(Segment, o.get("$segments"))...)
	entries = append(entries, p.flagEntries(o.get("flags"))...)

	byName := make(map[Name]*entry, len(entries))
	for i, e := range entries {
		if byName[e.name] != nil {
			p.failf(e.pointer, "%s is defined twice", e.name)
		}
		byName[e.name] = &entries[i]
	}

	for _, kill := range p.entries(Flag, o.get("$killed")) {
		if e := byName[kill.name]; e != nil {
			e.killedVariant = p.requiredString(kill.field)
		} else {
			p.failf(kill.pointer, "%s is not in the document", kill.name)
		}
	}

	if p.err != nil {
		return nil, p.err
	}
	return entries, nil
}

func (p *parser) entries(kind Kind, f field) (entries []entry) {
	members := optional[map[string]any](p, f)
	for _, key := range sortedKeys(members) {
		entries = append(entries, entry{name: Name{kind, key}, field: field{members[key], jsonvalue.Member(f.pointer, key)}})
	}
	return entries
}

// flagEntries reads both of flagd's forms: an object by key, and a list of flags that have a field "key".
func (p *parser) flagEntries(f field) (entries []entry) {
	if f.value == nil {
		p.failf(f.pointer, `is missing; a document without flags has "flags": {}`)
	}
	if _, isList := f.value.([]any); !isList {
		return p.entries(Flag, f)
	}

	for _, element := range p.list(f, math.MaxInt) {
		fields := optional[map[string]any](p, element)
		entries = append(entries, entry{name: Name{Flag, p.requiredString(field{fields["key"], element.pointer + "/key"})}, field: element})
		delete(fields, "key")
	}
	return entries
}

// Document returns the set as compact JSON that ParseDocument reads. Only the items' revisions are omitted.
func (s *Set) Document() []byte { return s.document(schemaURL) }

// ownerPrefix precedes the name of the set in a cache file. It is a fragment of the schema URL, so other readers ignore it.
const ownerPrefix = schemaURL + "#set="

// NamedDocument is like Document, and also records the name of the set.
func (s *Set) NamedDocument(name string) []byte { return s.document(ownerPrefix + name) }

// DocumentSetName returns the name that NamedDocument has recorded in a document, or "".
func DocumentSetName(document []byte) string {
	rest, marked := bytes.CutPrefix(document, []byte(`{"$schema":"`+ownerPrefix))
	if !marked {
		return ""
	}
	name, _, _ := bytes.Cut(rest, []byte(`"`))
	return string(name)
}

func (s *Set) document(schema string) []byte {
	var document, evaluators, segments, flags, killed members
	document.add("$schema", jsonvalue.Format(schema))

	if settings := s.Get(Name{Kind: Settings}); settings != nil {
		if split := settings.definition()["split"]; split != nil {
			document.add("$split", jsonvalue.Format(split))
		}

		metadata := "{}"
		if settings.metadata != nil {
			metadata = jsonvalue.Format(settings.metadata)
		}
		document.add("metadata", metadata)
	}

	for item := range s.All(Segment, "") {
		if fields := item.definition(); len(fields) == 1 && fields["rule"] != nil {
			evaluators.add(item.Key, jsonvalue.Format(fields["rule"]))
		} else {
			segments.add(item.Key, item.JSON)
		}
	}

	for item := range s.All(Flag, "") {
		flags.add(item.Key, item.JSON)
		if item.Killed != "" {
			killed.add(item.Key, jsonvalue.Format(item.Killed))
		}
	}

	document.addIfAny("$evaluators", evaluators)
	document.addIfAny("$segments", segments)
	document.addIfAny("$killed", killed)
	document.add("flags", flags.object())
	return []byte(document.object())
}

// members builds a JSON object from values that are already encoded.
type members []string

func (m *members) add(key, value string) {
	if len(*m) > 0 {
		*m = append(*m, ",")
	}
	*m = append(*m, jsonvalue.Format(key)+":", value)
}

func (m *members) addIfAny(key string, inner members) {
	if len(inner) > 0 {
		m.add(key, inner.object())
	}
}

func (m *members) object() string { return "{" + strings.Join(*m, "") + "}" }
