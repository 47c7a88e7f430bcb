package roundtrip

import "testing"

func TestCheckBetweenAllowsDifferencesOnlyInChangedRows(t *testing.T) {
	stable := Row{Key: "a"}
	changing := Row{Key: "b"}
	deleted := Row{Key: "c"}
	added := Row{Key: "d"}
	before := Rows{stable: 1, changing: 1, deleted: 1}
	after := Rows{stable: 1, changing: 3, added: 1}

	for name, test := range map[string]struct {
		rows    Rows
		wantErr bool
	}{
		"the earlier state":       {before, false},
		"the later state":         {after, false},
		"a state in between":      {Rows{stable: 1, changing: 2}, false},
		"a stable row is missing": {Rows{changing: 1}, true},
		"a stable row differs":    {Rows{stable: 2, changing: 1}, true},
		"an unknown row":          {Rows{stable: 1, {Key: "e"}: 1}, true},
	} {
		if err := test.rows.CheckBetween(before, after); (err != nil) != test.wantErr {
			t.Errorf("%s: got error %v, want an error: %v", name, err, test.wantErr)
		}
	}
}
