package files

import (
	"errors"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	sdk "github.com/holdfastdb/holdfast/client/files"
)

func TestTheJudgeFindsEachBrokenPromise(t *testing.T) {
	with := func(result string) *sdk.File {
		return &sdk.File{State: pb.Ready, Steps: []*pb.FileStep{{Reason: result}}}
	}

	for name, c := range map[string]struct {
		upload upload
		found  []*sdk.File
		want   string
	}{
		"all is well":              {upload{id: "a", results: []string{"x", "x"}}, []*sdk.File{with("x")}, ""},
		"the file is missing":      {upload{id: "a"}, nil, Lost},
		"it has other bytes":       {upload{id: "a", size: 1}, []*sdk.File{with("")}, Lost},
		"an offset has gone back":  {upload{problems: []error{errors.New("offset")}}, nil, Lost},
		"a result is missing":      {upload{id: "a", results: []string{"x", ""}}, []*sdk.File{with("")}, Lost},
		"a step is missing":        {upload{id: "a"}, []*sdk.File{{State: pb.Ready}}, Lost},
		"a step has two results":   {upload{id: "a", results: []string{"x", ""}}, []*sdk.File{with("y")}, Twice},
		"a retry has made another": {upload{id: "a"}, []*sdk.File{with(""), with("")}, Twice},
		"a deleted file is back":   {upload{id: "a", deleted: true, mayBeDeleted: true}, []*sdk.File{with("")}, Twice},
	} {
		got := ""
		for _, v := range c.upload.judge(c.found, func(string) ([]byte, error) { return nil, nil }).Violations {
			got += v.Kind
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
