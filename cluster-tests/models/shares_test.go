package models

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestTypesWithLessThanATwentiethAreLacking(t *testing.T) {
	load := func() Load { return nil }
	types := []Type{{Name: "large", Sim: load}, {Name: "enough", Sim: load}, {Name: "small", Chaos: load}, {Name: "absent", Sim: load}, {Name: "without a load"}}
	shares := Shares{"large": 900, "enough": 25}

	shares.Add(Shares{"large": 1, "enough": 25, "small": 49})
	if got, want := shares.Lacking(types), []string{"small", "absent"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	if table, want := shares.Table(), "| small | 49 | 4.9 % |"; !strings.Contains(table, want) {
		t.Errorf("the table lacks %q:\n%s", want, table)
	}
}

// Without Pace, one load would have 100 times the operations of another.
func TestPaceGivesUnequalLoadsSimilarNumbersOfOperations(t *testing.T) {
	perStep := []int{1, 10, 100}
	loads := Loads{{dataType: Type{Name: "a"}}, {dataType: Type{Name: "b"}}, {dataType: Type{Name: "c"}}}

	shares := make(Shares)
	next := make([]time.Duration, len(loads))
	for now := slices.Min(next); now < time.Hour; now = slices.Min(next) {
		i := slices.Index(next, now)
		shares[loads[i].dataType.Name] += perStep[i]
		next[i] += loads.Pace(i, shares, time.Second)
	}

	if shares["c"] > 2*shares["a"] || shares["a"] < 3600 {
		t.Errorf("got %v, want at most twice as many of c as of a, and of a more than one a second", shares)
	}
}
