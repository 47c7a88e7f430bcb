package envoyrls

import (
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"
)

// Size limits of an Envoy YAML configuration file. Every node parses the file, on import and on each start, and YAML aliases can
// expand a short text enormously.
const (
	maxYAML  = 1 << 20
	maxDepth = 16
	// maxMarks limits the number of punctuation marks that can start a YAML node. The parser allocates all nodes before they can be
	// counted, so the marks serve as an estimate that is available before parsing.
	maxMarks = 1 << 17
	// maxNodes and maxExpanded limit the number of YAML nodes and the total bytes of their values, after aliases are expanded.
	maxNodes, maxExpanded = 2 * maxMarks, 2 * maxYAML
	maxScalar             = 4096
	// maxKeys limits the keys of a mapping, because the decoder compares all pairs of them.
	maxKeys = 128
	// maxDomainMemory limits Domain.Memory.
	maxDomainMemory = 16 << 20
	// descriptorMemory is the approximate size in bytes of a compiled descriptor, excluding its strings.
	descriptorMemory = 512
)

func countMarks(text string) (n int) {
	for _, mark := range []string{",", ":", "-", "?", "[", "{"} {
		n += strings.Count(text, mark)
	}
	return n
}

// ParseMemory estimates the peak memory, in bytes, that Parse needs for text.
func ParseMemory(text string) int64 {
	const markMemory = 400 // estimated bytes of parser memory per mark
	return int64(markMemory*min(countMarks(text), maxMarks) + 4*min(len(text), maxYAML))
}

// checkSize returns an error if parsing a file would need too much memory or time. It leaves syntax errors for the decoder
// to report.
func checkSize(text string) error {
	if len(text) > maxYAML {
		return fmt.Errorf("the file has %d bytes, at most %d are allowed", len(text), maxYAML)
	}
	if n := countMarks(text); n > maxMarks {
		return fmt.Errorf("the file has %d commas, colons, dashes and brackets, at most %d are allowed: split the domain", n, maxMarks)
	}

	var root yaml.Node
	if yaml.Unmarshal([]byte(text), &root) != nil {
		return nil //nolint:nilerr // the decoder reports it
	}
	return new(expansion).add(&root, 0)
}

// expansion counts the nodes and bytes of a YAML document with its aliases expanded.
type expansion struct{ nodes, bytes int }

func (e *expansion) add(n *yaml.Node, depth int) error {
	e.nodes++
	e.bytes += len(n.Value)
	switch {
	case e.nodes > maxNodes || e.bytes > maxExpanded:
		return fmt.Errorf("line %d: with its aliases expanded, the file has more than %d values or %d bytes", n.Line, maxNodes, maxExpanded)
	case depth > 8*maxDepth: // also catches recursive aliases
		return fmt.Errorf("line %d: nested more than %d levels deep", n.Line, maxDepth)
	case len(n.Value) > maxScalar:
		return fmt.Errorf("line %d: a text has %d bytes, at most %d are allowed", n.Line, len(n.Value), maxScalar)
	case n.Kind == yaml.MappingNode && len(n.Content) > 2*maxKeys:
		return fmt.Errorf("line %d: a mapping has %d keys, at most %d are allowed", n.Line, len(n.Content)/2, maxKeys)
	case n.Kind == yaml.AliasNode:
		return e.add(n.Alias, depth+1)
	}

	if err := checkKeys(n); err != nil {
		return err
	}

	for _, child := range n.Content {
		if err := e.add(child, depth+1); err != nil {
			return err
		}
	}
	return nil
}

// checkKeys rejects a mapping with a duplicate key. The YAML decoder would reject it too, but would allocate an error for each pair
// of equal keys, which takes quadratic memory.
func checkKeys(n *yaml.Node) error {
	if n.Kind != yaml.MappingNode {
		return nil
	}

	seen := make(map[string]bool)
	for i := 0; i < len(n.Content); i += 2 {
		key := n.Content[i]
		if seen[key.Value] {
			return fmt.Errorf("line %d: the key %.64q is already defined", key.Line, key.Value)
		}
		seen[key.Value] = true
	}
	return nil
}
