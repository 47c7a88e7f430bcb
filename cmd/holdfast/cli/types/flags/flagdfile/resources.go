package flagdfile

import (
	"bytes"
	"encoding/json"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

// Documents extracts the flagd documents from a JSON text, preserving their line numbers. The text is either a flagd document
// or Kubernetes resources, alone or in lists. Resources other than the OpenFeature Operator's FeatureFlag are ignored.
func Documents(text []byte) [][]byte {
	if _, err := jsonvalue.Parse(text, maxNesting); err != nil {
		return [][]byte{text} // package eval reports the syntax error
	}
	return documentsIn(parseNode(json.NewDecoder(bytes.NewReader(text)), text, false), text)
}

func documentsIn(n *node, text []byte) (found [][]byte) {
	kind := n.get("kind").text()
	spec := n.get("spec").get("flagSpec")
	switch {
	case n.isList():
		for _, element := range n.children {
			found = append(found, documentsIn(element, text)...)
		}
	case kind == "List" || kind == "FeatureFlagList":
		found = documentsIn(n.get("items"), text)
	case kind == "FeatureFlag" && spec.isObject():
		found = [][]byte{extract(text, spec)}
	case n.isObject() && (kind == "" || n.get("flags").token != nil):
		found = [][]byte{extract(text, n)}
	}

	return found
}

// extract returns the text of n, preceded by enough newlines to preserve its line numbers.
func extract(text []byte, n *node) []byte {
	lines := bytes.Repeat([]byte("\n"), bytes.Count(text[:n.start], []byte("\n")))
	return append(lines, text[n.start:n.end]...)
}
