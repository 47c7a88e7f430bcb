package models

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestUnderrepresentedReportsTypesBelowFivePercent(t *testing.T) {
	load := func() Load { return nil }
	types := []Type{{Name: "large", Sim: load}, {Name: "enough", Sim: load}, {Name: "small", Chaos: load}, {Name: "absent", Sim: load}, {Name: "without a load"}}
	counts := OpCounts{"large": 900, "enough": 25}

	counts.Add(OpCounts{"large": 1, "enough": 25, "small": 49})
	if got, want := counts.Underrepresented(types), []string{"small", "absent"}; !slices.Equal(got, want) {
		t.Errorf("Underrepresented() = %q, want %q", got, want)
	}

	if table, want := counts.Table(), "| small | 49 | 4.9 % |"; !strings.Contains(table, want) {
		t.Errorf("Table() does not contain %q:\n%s", want, table)
	}
}

// Without Pace, workload c would run 100 times as many operations as workload a.
func TestPaceBalancesOperationsAcrossWorkloads(t *testing.T) {
	perStep := []int{1, 10, 100}
	loads := Loads{{dataType: Type{Name: "a"}}, {dataType: Type{Name: "b"}}, {dataType: Type{Name: "c"}}}

	counts := make(OpCounts)
	next := make([]time.Duration, len(loads))
	for now := slices.Min(next); now < time.Hour; now = slices.Min(next) {
		i := slices.Index(next, now)
		counts[loads[i].dataType.Name] += perStep[i]
		next[i] += loads.Pace(i, counts, time.Second)
	}

	if counts["c"] > 2*counts["a"] || counts["a"] < 3600 {
		t.Errorf("operation counts = %v, want c <= 2*a and a >= 3600 (1 op/s)", counts)
	}
}
