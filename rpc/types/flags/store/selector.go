package store

import (
	"strings"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// SelectorHeader is the header that selects the flag set in OFREP and flagd requests.
const SelectorHeader = "Flagd-Selector"

// ParseSelector parses "flagSetId=PROJECT/ENV" or "flagSetId=PROJECT". An empty selector means default/default.
func ParseSelector(selector string) (ID, error) {
	if selector == "" {
		return ParseID("default", "")
	}

	name, ok := strings.CutPrefix(selector, "flagSetId=")
	if !ok {
		return ID{}, serve.Invalidf("selector %.100q: use flagSetId=PROJECT/ENV", selector)
	}

	project, env, _ := strings.Cut(name, "/")
	return ParseID(project, env)
}

// Selector returns the selector that identifies this flag set.
func (id ID) Selector() string { return "flagSetId=" + id.String() }
