package suggest

import (
	"testing"
	"time"

	sdk "github.com/holdfastdb/holdfast/client/suggest"
)

func TestJudgeDetectsEachViolationKind(t *testing.T) {
	now := time.Unix(1e9, 0)
	later := now.Add(time.Second)
	shown := []sdk.Suggestion{{Text: "a"}}
	for name, c := range map[string]struct {
		expected phrase
		resp     []sdk.Suggestion
		want     string
	}{
		"all is well":                   {phrase{shownFrom: now}, shown, ""},
		"an import is on its way":       {phrase{shownFrom: later}, nil, ""},
		"a removal had no response":     {phrase{shownFrom: now, removalStarted: true}, nil, ""},
		"a removal had a warning":       {phrase{goneFrom: later, removalStarted: true}, shown, ""},
		"a removed phrase is returned":  {phrase{goneFrom: now, removalStarted: true}, shown, RemovedButShown},
		"an imported phrase is missing": {phrase{shownFrom: now}, nil, Missing},
	} {
		got := ""
		c.expected.text = "a"

		for _, v := range judge([]phrase{c.expected}, now, c.resp).Violations {
			got += v.Kind
		}

		if got != c.want {
			t.Errorf("%s: violation kinds = %q, want %q", name, got, c.want)
		}
	}
}
