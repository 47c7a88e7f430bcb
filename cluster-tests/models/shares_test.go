package models

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestSharesReportTypesBelowFivePercent(t *testing.T) {
	load := func() Load { return nil }
	types := []Type{{Name: "large", Sim: load}, {Name: "enough", Sim: load}, {Name: "small", Chaos: load}, {Name: "absent", Sim: load}, {Name: "without a load"}}
	shares := OpCounts{"large": 900, "enough": 25}

	shares.Add(OpCounts{"large": 1, "enough": 25, "small": 49})
	if got, want := shares.Underrepresented(types), []string{"small", "absent"}; !slices.Equal(got, want) {
		t.Errorf("Underrepresented() = %q, want %q", got, want)
	}

	if table, want := shares.Table(), "| small | 49 | 4.9 % |"; !strings.Contains(table, want) {
		t.Errorf("Table() does not contain %q:\n%s", want, table)
	}
}

// Without Pace, workload c would run 100 times as many operations as workload a.
func TestPaceBalancesOperationsAcrossWorkloads(t *testing.T) {
	perStep := []int{1, 10, 100}
	loads := Loads{{dataType: Type{Name: "a"}}, {dataType: Type{Name: "b"}}, {dataType: Type{Name: "c"}}}

	shares := make(OpCounts)
	next := make([]time.Duration, len(loads))
	for now := slices.Min(next); now < time.Hour; now = slices.Min(next) {
		i := slices.Index(next, now)
		shares[loads[i].dataType.Name] += perStep[i]
		next[i] += loads.Pace(i, shares, time.Second)
	}

	if shares["c"] > 2*shares["a"] || shares["a"] < 3600 {
		t.Errorf("operation counts = %v, want c <= 2*a and a >= 3600 (1 op/s)", shares)
	}
}
