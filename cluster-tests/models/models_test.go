package models

import (
	"fmt"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestEachRunKnowsAllTypesAndHasThreeOrFourLoads(t *testing.T) {
	load := func() Load { return nil }
	withoutLoad := func(one Type) bool { return one.Sim == nil && one.Chaos == nil }
	types := []Type{{Name: "first", Sim: load}, {Name: "without a load"}, {Name: "a", Sim: load}}
	if got := slices.DeleteFunc(slices.Clone(Pick(types, 1)), withoutLoad); len(got) != 2 {
		t.Errorf("of two types with a load, got %v, want both", got)
	}
	for i := range 7 {
		types = append(types, Type{Name: fmt.Sprint("type ", i), Chaos: load})
	}
	seen := make(map[string]int)
	for seed := range uint64(100) {
		got := Pick(types, seed)
		if len(got) != len(types) {
			t.Errorf("seed %d: got %d types, want all %d", seed, len(got), len(types))
		}
		if got = slices.DeleteFunc(got, withoutLoad); len(got) != 3 && len(got) != 4 {
			t.Errorf("seed %d: got %d loads, want 3 or 4", seed, len(got))
		}
		for _, one := range got {
			seen[one.Name]++
		}
	}
	if len(seen) != len(types)-1 || seen["first"] != 100 {
		t.Errorf("got %v, want each load, and the first one always", seen)
	}
}

func TestRowsExpire(t *testing.T) {
	due := make(map[string]fsm.Time)
	at := func(now fsm.Time) *Moment {
		return &Moment{Now: now, expire: func(key string, at fsm.Time) { due[key] = at }}
	}
	table := Table[fsm.Time]{Until: func(row fsm.Time) fsm.Time { return row }}
	table.Put(at(1), "short", 5)
	table.Put(at(1), "long", 9)
	table.Put(at(1), "ever", 0)
	if len(due) != 2 || due["short"] != 5 || due["long"] != 9 {
		t.Errorf("got sweeps %v, want short at 5 and long at 9", due)
	}
	for _, test := range []struct {
		key  string
		now  fsm.Time
		want bool
	}{{"short", 4, true}, {"short", 5, false}, {"ever", 1000, true}, {"none", 1, false}} {
		if _, got := table.Get(at(test.now), test.key); got != test.want {
			t.Errorf("%s at %d: got %v, want %v", test.key, test.now, got, test.want)
		}
	}
	clear(due)
	for _, key := range []string{"short", "long", "ever", "none"} {
		table.Sweep(at(5), key)
	}
	if table.Rows() != 2 || len(due) != 1 || due["long"] != 9 {
		t.Errorf("after the sweep, got %d rows and sweeps %v, want 2 rows and long at 9", table.Rows(), due)
	}
}
