package models

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
)

// minShare is the smallest fraction of all operations that each data type must contribute in a long test.
const minShare = 1.0 / 20

// OpCounts counts operations by data type.
type OpCounts map[string]int

// Add adds the operation counts of another history.
func (s OpCounts) Add(other OpCounts) {
	for name, n := range other {
		s[name] += n
	}
}

// Total returns the number of operations of all types.
func (s OpCounts) Total() (sum int) {
	for _, n := range s {
		sum += n
	}
	return sum
}

// fraction returns a type's fraction of the operations, from 0 to 1.
func (s OpCounts) fraction(name string) float64 {
	return float64(s[name]) / float64(max(s.Total(), 1))
}

// Underrepresented returns the names of the types that have a workload but less than 5% of the operations.
func (s OpCounts) Underrepresented(types []Type) []string {
	return slices.DeleteFunc(namesWithLoad(types), func(name string) bool { return s.fraction(name) >= minShare })
}

// Table returns a Markdown table with each data type's operation count and its percentage of the total.
func (s OpCounts) Table() string {
	var b strings.Builder
	b.WriteString("| data type | operations | share |\n| --- | ---: | ---: |\n")
	for _, name := range slices.Sorted(maps.Keys(s)) {
		fmt.Fprintf(&b, "| %s | %d | %.1f %% |\n", name, s[name], 100*s.fraction(name))
	}
	return b.String()
}

// maxSpeedup and maxSlowdown bound the factor by which Pace shortens or lengthens a client's wait between steps. The slowdown is
// bounded so that a data type with an above-average operation count still runs operations during faults.
const maxSpeedup, maxSlowdown = 32, 64

// Pace returns how long a client of workload l[load] should wait between steps so that all data types get about the same
// number of operations. If the type's count is average, the wait is thinkTime; if it is 10% above average, the wait is about
// twice as long.
func (l Loads) Pace(load int, counts OpCounts, thinkTime time.Duration) time.Duration {
	// Pad every count so that the first few operations do not skew the ratio.
	const padding = 20
	sum := 0
	for _, entry := range l {
		sum += counts[entry.dataType.Name] + padding
	}

	average := float64(sum) / float64(len(l))
	ratio := float64(counts[l[load].dataType.Name]+padding) / average
	// The exponent sets how sharply the wait reacts: 1.1^8 is about 2.
	factor := min(max(math.Pow(ratio, 8), 1.0/maxSpeedup), maxSlowdown)
	return time.Duration(factor * float64(thinkTime))
}
