package flagdfile

import (
	"bytes"
	"encoding/json"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

// Documents returns flagd's documents in a JSON text, each on its original lines. The text is a document itself, or has
// Kubernetes resources, alone or in lists. Of these, it uses the FeatureFlags of the OpenFeature Operator.
func Documents(text []byte) [][]byte {
	if _, err := jsonvalue.Parse(text, maxNesting); err != nil {
		return [][]byte{text} // package eval reports the mistake
	}
	return documentsIn(read(json.NewDecoder(bytes.NewReader(text)), text, false), text)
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
		found = [][]byte{only(text, spec)}
	case n.isObject() && (kind == "" || n.get("flags").token != nil):
		found = [][]byte{only(text, n)}
	}

	return found
}

// only returns the text of a value, on its original lines.
func only(text []byte, n *node) []byte {
	lines := bytes.Repeat([]byte("\n"), bytes.Count(text[:n.start], []byte("\n")))
	return append(lines, text[n.start:n.end]...)
}
