// Package yamljson converts between YAML and JSON, preserving the order of keys and the exact digits of numbers.
package yamljson

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"
)

// ToJSON converts a YAML document to JSON. Each value keeps its line number, so that an error found in the JSON points to the
// right line of the YAML.
func ToJSON(text []byte) ([]byte, error) {
	d := yaml.NewDecoder(bytes.NewReader(text))
	var root yaml.Node
	if err := d.Decode(&root); errors.Is(err, io.EOF) {
		return nil, errors.New("the file is empty")
	} else if err != nil {
		return nil, err
	}

	if !atEnd(d) {
		return nil, errors.New("the file has more than one YAML document")
	}

	w := writer{line: 1, budget: 1<<22 + 100*len(text)}
	err := w.value(root.Content[0], 0)
	return w.out, err
}

// StreamToJSON converts a stream of YAML documents to a JSON array with one element per document. Values keep their line numbers.
func StreamToJSON(text []byte) ([]byte, error) {
	all := &yaml.Node{Kind: yaml.SequenceNode}
	for d := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var next yaml.Node
		if err := d.Decode(&next); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		all.Content = append(all.Content, next.Content[0])
	}

	w := writer{line: 1, budget: 1<<22 + 100*len(text)}
	err := w.value(all, 0)
	return w.out, err
}

// atEnd reports whether only empty documents follow, such as the one after a final "---".
func atEnd(d *yaml.Decoder) bool {
	for {
		var next yaml.Node
		if err := d.Decode(&next); err != nil || next.Content[0].Tag != "!!null" {
			return errors.Is(err, io.EOF)
		}
	}
}

const maxDepth = 500

// writer renders YAML nodes as JSON.
type writer struct {
	out    []byte
	line   int
	budget int // remaining work, at 1 per node and 1 per byte of its value; bounds alias expansion (a "billion laughs" attack)
}

// visit returns n, or its target if n is an alias, and subtracts that node's size from w.budget.
func (w *writer) visit(n *yaml.Node, depth int) (*yaml.Node, error) {
	if n.Alias != nil {
		n = n.Alias
	}
	if w.budget -= 1 + len(n.Value); w.budget < 0 || depth > maxDepth {
		return nil, fmt.Errorf("line %d: too deeply nested, or too large with its aliases expanded", n.Line)
	}
	return n, nil
}

// moveTo writes newlines until the output has reached the line of n.
func (w *writer) moveTo(n *yaml.Node) {
	for ; w.line < n.Line; w.line++ {
		w.out = append(w.out, '\n')
	}
}

func (w *writer) value(n *yaml.Node, depth int) error {
	w.moveTo(n)
	n, err := w.visit(n, depth)
	if err != nil {
		return err
	}
	if n.Kind == yaml.ScalarNode {
		return w.scalar(n)
	}

	children := n.Content
	brackets := "[]"
	separators := ",," // written before the children at even and odd indexes
	if n.Kind == yaml.MappingNode {
		brackets = "{}"
		separators = ",:"
		if children, err = w.pairs(n, depth); err != nil {
			return err
		}
	}

	w.out = append(w.out, brackets[0])
	for i, child := range children {
		if i > 0 {
			w.out = append(w.out, separators[i%2])
		}
		if err := w.value(child, depth+1); err != nil {
			return err
		}
	}

	w.out = append(w.out, brackets[1])
	return nil
}

// pairs returns the keys and values of a mapping as an alternating list, including those merged with <<. All keys are strings.
func (w *writer) pairs(n *yaml.Node, depth int) (pairs []*yaml.Node, err error) {
	if n, err = w.visit(n, depth); err != nil {
		return nil, err
	}
	if n.Kind != yaml.MappingNode {
		return nil, fmt.Errorf("line %d: only mappings can be merged", n.Line)
	}

	var merged []*yaml.Node
	seen := make(map[string]bool)
	for i := 0; i < len(n.Content); i += 2 {
		key, err := w.visit(n.Content[i], depth)
		switch value := n.Content[i+1]; {
		case err != nil:
			return nil, err
		case key.Kind != yaml.ScalarNode:
			return nil, fmt.Errorf("line %d: a key must be a string", key.Line)
		case key.Tag != "!!merge":
			seen[key.Value] = true
			pairs = append(pairs, &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: key.Value, Line: key.Line}, value)
		case value.Kind == yaml.SequenceNode:
			merged = append(merged, value.Content...)
		default:
			merged = append(merged, value)
		}
	}

	for _, m := range merged {
		mergedPairs, err := w.pairs(m, depth+1)
		if err != nil {
			return nil, err
		}

		for i := 0; i < len(mergedPairs); i += 2 {
			if key := mergedPairs[i].Value; !seen[key] {
				seen[key] = true
				pairs = append(pairs, mergedPairs[i], mergedPairs[i+1])
			}
		}
	}

	return pairs, nil
}

func (w *writer) scalar(n *yaml.Node) (err error) {
	var v any = n.Value
	switch n.Tag {
	case "!!str", "!!timestamp":
	case "!!int", "!!float", "!!bool", "!!null":
		if json.Valid([]byte(n.Value)) {
			v = json.RawMessage(n.Value)
		} else {
			err = n.Decode(&v)
		}
	default:
		return fmt.Errorf("line %d: unknown tag %s; put operators such as \"!=\" in quotes", n.Line, n.Tag)
	}

	text, encodeErr := json.Marshal(v)
	if err != nil || encodeErr != nil {
		return fmt.Errorf("line %d: JSON has no value %s", n.Line, n.Value)
	}

	w.out = append(w.out, text...)
	return nil
}

// ToYAML converts a JSON document to YAML.
func ToYAML(text []byte) ([]byte, error) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	root, err := nextNode(d)
	if err != nil {
		return nil, err
	}

	var out bytes.Buffer
	e := yaml.NewEncoder(&out)
	e.SetIndent(2)
	err = errors.Join(e.Encode(root), e.Close())
	return out.Bytes(), err
}

// needsQuotes matches strings that YAML 1.1 may parse as another type if they are unquoted: booleans, the special keys << and =,
// and anything that begins like a number or a date.
var needsQuotes = regexp.MustCompile(`^(?i:y|n|yes|no|on|off|<<|=)$|^[-+]?\.?[0-9_]`)

// portableNumber adds a decimal point and an exponent sign to a number in scientific notation. Without them, YAML 1.1 parses the
// number as a string.
func portableNumber(number string) string {
	digits, exponent, found := strings.Cut(strings.ToLower(number), "e")
	if !found {
		return number
	}
	if !strings.Contains(digits, ".") {
		digits += ".0"
	}
	if !strings.ContainsAny(exponent, "+-") {
		exponent = "+" + exponent
	}
	return digits + "e" + exponent
}

// nextNode reads the next JSON value from d and returns it as a YAML node.
func nextNode(d *json.Decoder) (*yaml.Node, error) {
	token, err := d.Token()
	if err != nil {
		return nil, err
	}

	n := &yaml.Node{Kind: yaml.ScalarNode, Value: fmt.Sprint(token)}
	switch token := token.(type) {
	case nil:
		n.Value = "null"
	case string:
		n.Tag = "!!str"
		if needsQuotes.MatchString(token) || strings.ContainsFunc(token, unicode.IsControl) { // the default style could alter these strings
			n.Style = yaml.DoubleQuotedStyle
		}
	case json.Number:
		n.Value = portableNumber(string(token))
	case json.Delim:
		n = &yaml.Node{Kind: yaml.SequenceNode}
		if token == '{' {
			n.Kind = yaml.MappingNode
		}

		for d.More() {
			child, err := nextNode(d)
			if err != nil {
				return nil, err
			}
			n.Content = append(n.Content, child)
		}
		_, err = d.Token()
	}

	return n, err
}
