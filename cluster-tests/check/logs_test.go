package check

import "testing"

func TestAgreementDetectsDivergentLogs(t *testing.T) {
	a := []Entry{{Index: 1, Term: 1, Data: []byte("x")}, {Index: 2, Term: 1, Data: []byte("y")}, {Index: 3, Term: 2, Data: []byte("z")}}
	log, violations := Merge(1, map[string][]Entry{"n1": a[1:], "n2": a, "n3": a[:1]})
	if len(violations) > 0 || len(log) != 3 || log[0].Index != 1 || string(log[2].Data) != "z" {
		t.Errorf("Merge() = %v, %v; want entries 1 to 3 and no violations", log, violations)
	}

	for name, other := range map[string]Entry{
		"other bytes": {Index: 2, Term: 1, Data: []byte("Y")}, "another term": {Index: 2, Term: 2, Data: []byte("y")},
		"another type": {Index: 2, Term: 1, Type: 1, Data: []byte("y")},
	} {
		t.Run(name, func(t *testing.T) {
			requireViolations(t, Agreement(1, map[string][]Entry{"n1": a, "n2": {a[0], other}}), "agreement")
		})
	}

	requireViolations(t, Agreement(1, map[string][]Entry{"n1": {a[0], a[2]}}), "log")
}

func TestWatchesDetectsMissedAndWrongChanges(t *testing.T) {
	c := func(revision uint64, value any) Change { return Change{Revision: revision, Value: value} }
	snapshot := func(revision uint64) Change { return Change{Revision: revision, FullSnapshot: true} }
	for _, test := range []struct {
		name          string
		followers     map[string][]Change
		wantViolation bool
	}{
		{"all in order", map[string][]Change{"a": {c(1, "x"), c(2, "y")}, "b": {c(2, "y"), c(3, "z")}}, false},
		{"a complete read, then changes", map[string][]Change{"a": {c(1, "x"), snapshot(7), c(8, "y")}}, false},
		{"two complete reads", map[string][]Change{"a": {snapshot(7), snapshot(7)}}, false},
		{"a gap", map[string][]Change{"a": {c(1, "x"), c(3, "z")}}, true},
		{"a gap after a complete read", map[string][]Change{"a": {snapshot(7), c(9, "z")}}, true},
		{"the same change twice", map[string][]Change{"a": {c(1, "x"), c(1, "x")}}, true},
		{"an earlier change", map[string][]Change{"a": {c(1, "x"), c(2, "y"), c(1, "x")}}, true},
		{"a complete read of an earlier revision", map[string][]Change{"a": {c(4, "x"), snapshot(3)}}, true},
		{"different changes", map[string][]Change{"a": {c(1, "x")}, "b": {c(1, "y")}}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			if v := Watches(test.followers); (len(v) > 0) != test.wantViolation {
				t.Errorf("Watches() = %v, want the opposite verdict", v)
			}
		})
	}
}

func TestSumDetectsLostAndDuplicateOperations(t *testing.T) {
	for counted, wantViolation := range map[uint64]bool{9: true, 10: false, 12: false, 13: true} {
		if v := Sum("x", counted, 10, 2); (len(v) > 0) != wantViolation {
			t.Errorf("Sum(counted = %d) = %v, want a violation exactly if the count is outside 10 to 12", counted, v)
		}
	}
}
