package models

import (
	"fmt"
	"maps"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestPickSelectsEachWorkloadOncePerRound(t *testing.T) {
	load := func() Load { return nil }
	types := []Type{{Name: "first", Sim: load}, {Name: "without a load"}}
	want := map[string]int{"first": SeedsPerRound}
	for i := range 10 {
		types = append(types, Type{Name: fmt.Sprint("type ", i), Chaos: load})
		want[fmt.Sprint("type ", i)] = 1
	}

	ranTogether := make(map[[2]string]bool)
	for round := range uint64(100) {
		seen := make(map[string]int)
		for seed := round * SeedsPerRound; seed < (round+1)*SeedsPerRound; seed++ {
			got := Pick(types, seed)
			names := namesWithLoad(got)
			if len(got) != len(types) || len(names) < 4 || len(names) > 5 {
				t.Fatalf("seed %d: got %d types and workloads %q, want %d types and 4 or 5 workloads", seed, len(got), names, len(types))
			}

			for i, name := range names {
				seen[name]++
				for _, other := range names[:i] {
					ranTogether[[2]string{other, name}] = true
				}
			}
		}

		if !maps.Equal(seen, want) {
			t.Fatalf("round %d: runs per workload = %v, want %v", round, seen, want)
		}
	}

	if pairs := len(want) * (len(want) - 1) / 2; len(ranTogether) != pairs {
		t.Errorf("%d pairs of workloads ran together, want all %d", len(ranTogether), pairs)
	}
}

func TestTableExpiresRows(t *testing.T) {
	due := make(map[string]fsm.Time)
	at := func(now fsm.Time) *ExecContext {
		return &ExecContext{Now: now, expire: func(key string, at fsm.Time) { due[key] = at }}
	}

	table := Table[fsm.Time]{ExpiresAt: func(row fsm.Time) fsm.Time { return row }}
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
			t.Errorf("Get(%s) at time %d: found = %v, want %v", test.key, test.now, got, test.want)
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
