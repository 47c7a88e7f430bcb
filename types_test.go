package holdfast_test

import (
	"os"
	"path"
	"slices"
	"strings"
	"testing"
)

// typeListFiles describes the files that must import one package per data type. The key is the file, and the value is the folder that
// contains those packages.
var typeListFiles = map[string]string{
	"rpc/all/all.go":                  "rpc/types/",
	"client/client.go":                "client/",
	"cmd/holdfast/root.go":            "cmd/holdfast/cli/types/",
	"console/sections.go":             "console/types/",
	"cluster-tests/models/all/all.go": "cluster-tests/models/types/",
}

// docPageNames maps a data type to its page in docs/types, if the page has a different name.
var docPageNames = map[string]string{"limits": "rate-limits", "suggest": "autocomplete"}

// The conformance suite sees only the types in rpc/all. This test detects a data type that is missing from rpc/all or from any other
// layer.
func TestEveryDataTypeIsInEveryLayer(t *testing.T) {
	folders, err := os.ReadDir("fsm/types")
	if err != nil {
		t.Fatal(err)
	}

	for _, folder := range folders {
		name := folder.Name()
		for list, layer := range typeListFiles {
			text, err := os.ReadFile(list)
			if err != nil {
				t.Fatal(err)
			}
			if !slices.Contains(mustParse(t, list, string(text)).imports(), layer+name) {
				t.Errorf("%s is missing in %s: write %s and list it there, as docs/design/data-types.md describes", name, list, layer+name)
			}
		}

		page := name
		if other, ok := docPageNames[name]; ok {
			page = other
		}

		if _, err := os.Stat(path.Join("docs/types", page+".md")); err != nil {
			t.Errorf("%s has no page for its users: write docs/types/%s.md", name, page)
		}
		if _, err := os.Stat("deploy/grafana/" + name + ".json"); err != nil {
			t.Errorf("%s has no dashboard: write deploy/grafana/%s.json", name, name)
		}

		examples, _ := os.ReadFile("client/" + name + "/example_test.go")
		if !strings.Contains(string(examples), "func Example") {
			t.Errorf("%s has no example in its Go documentation: write client/%s/example_test.go", name, name)
		}
	}
}
