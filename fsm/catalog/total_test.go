package catalog

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// Each run switches once between log entries with a feature level and entries without one. The test tries both directions, and
// makes the switch after each of the steps in turn.
func TestTotalsStayCorrectAcrossFeatureLevels(t *testing.T) {
	steps := []struct {
		op   uint8
		body any
		want [3]int // policies, clients of p1, domains
	}{
		{OpCreatePolicy, PolicyEdit{Policy: samplePolicy("a")}, [3]int{1, 0, 0}},
		{OpCreatePolicy, PolicyEdit{Policy: samplePolicy("b")}, [3]int{2, 0, 0}},
		{OpAssign, Assign{Policy: "b", Clients: []string{"x"}}, [3]int{2, 0, 0}},
		{OpAssign, Assign{Policy: "a", Clients: []string{"x", "y", "x"}}, [3]int{2, 2, 0}},
		{OpAssign, Assign{Policy: "a", Clients: []string{"y", "z"}}, [3]int{2, 3, 0}},
		{OpUnassign, Assign{Policy: "a", Clients: []string{"x", "x", "unknown"}}, [3]int{2, 2, 0}},
		{OpPutDomain, Domain{Name: "d", YAML: "1"}, [3]int{2, 2, 1}},
		{OpPutDomain, Domain{Name: "d", YAML: "2"}, [3]int{2, 2, 1}},
		{OpPutDomain, Domain{Name: "unknown"}, [3]int{2, 2, 1}},
		{OpPutDomain, Domain{Name: "d"}, [3]int{2, 2, 0}},
		{OpDeletePolicy, PolicyRef{Policy: "a"}, [3]int{1, 0, 0}},
	}

	for _, levels := range [][2]int{{0, fsm.Level}, {fsm.Level, 0}} {
		for last := range steps {
			c := setUp(t, 1)
			for i, step := range steps {
				if c.Level = levels[0]; i > last {
					c.Level = levels[1]
				}

				mustApply[any](c, step.op, step.body)
				for j, l := range []List{{}, {ClientsOf: 1}, {Domains: true}} {
					n, err := Total(View(c.View()), l)
					_, _, key := l.keys()
					_, stored, _ := get[int](View(c.View()), key)
					if err != nil || n != step.want[j] || (i <= last && stored != (c.Level != 0 && n > 0)) {
						t.Errorf("levels %v, changed after step %d: step %d, %+v: got %d, stored %t, %v; want %d", levels, last, i, l, n, stored, err, step.want[j])
					}
				}
			}
		}
	}
}
