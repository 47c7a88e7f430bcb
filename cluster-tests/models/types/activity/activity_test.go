package activity

import (
	"testing"

	sdk "github.com/holdfastdb/holdfast/client/activity"
)

func TestJudgeDetectsEachViolationKind(t *testing.T) {
	sent := [2]bool{true}
	for name, c := range map[string]struct {
		person         person
		events, people int
		want           string
	}{
		"all is well":                {person{acknowledged: sent}, 3, 1, ""},
		"nothing was acknowledged":   {person{}, 0, 0, ""},
		"a deletion has no response": {person{acknowledged: sent, mayBeErased: true}, 0, 0, ""},
		"an event is missing":        {person{acknowledged: sent}, 2, 1, Lost},
		"a copy counts":              {person{}, 4, 1, Duplicated},
		"a view stays anonymous":     {person{acknowledged: sent}, 3, 2, IdentitySplit},
		"an erased person has some":  {person{erased: true, mayBeErased: true}, 1, 1, Resurrected},
	} {
		var rows []sdk.TrendRow
		if c.events > 0 {
			rows = append(rows, sdk.TrendRow{Group: c.person.device(0), Events: c.events, People: c.people})
		}

		got := ""
		for _, v := range judge([]*person{&c.person}, rows).Violations {
			got += v.Kind
		}

		if got != c.want {
			t.Errorf("%s: violation kinds = %q, want %q", name, got, c.want)
		}
	}
}
