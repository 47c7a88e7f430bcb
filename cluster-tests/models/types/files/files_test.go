package files

import (
	"errors"
	"testing"

	sdk "github.com/holdfastdb/holdfast/client/files"
)

func TestVerifyDetectsEachViolation(t *testing.T) {
	fileWithResult := func(result string) *sdk.File {
		return &sdk.File{State: sdk.Ready, Steps: []sdk.Step{{Reason: result}}}
	}

	for name, c := range map[string]struct {
		upload upload
		found  []*sdk.File
		want   string
	}{
		"all is well":              {upload{id: "a", results: []string{"x", "x"}}, []*sdk.File{fileWithResult("x")}, ""},
		"the file is missing":      {upload{id: "a"}, nil, Lost},
		"it has other bytes":       {upload{id: "a", size: 1}, []*sdk.File{fileWithResult("")}, Lost},
		"an offset has gone back":  {upload{problems: []error{errors.New("offset")}}, nil, Lost},
		"a result is missing":      {upload{id: "a", results: []string{"x", ""}}, []*sdk.File{fileWithResult("")}, Lost},
		"a step is missing":        {upload{id: "a"}, []*sdk.File{{State: sdk.Ready}}, Lost},
		"a step has two results":   {upload{id: "a", results: []string{"x", ""}}, []*sdk.File{fileWithResult("y")}, Duplicated},
		"a retry has made another": {upload{id: "a"}, []*sdk.File{fileWithResult(""), fileWithResult("")}, Duplicated},
		"a deleted file is back":   {upload{id: "a", deleted: true, mayBeDeleted: true}, []*sdk.File{fileWithResult("")}, Duplicated},
	} {
		got := ""
		for _, v := range c.upload.verify(c.found, func(string) ([]byte, error) { return nil, nil }).Violations {
			got += v.Kind
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
