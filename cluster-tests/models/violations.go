package models

import (
	"fmt"
	"maps"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// CheckResult reports the violations that a correctness check found, and how many items it examined.
type CheckResult struct {
	Violations []Violation
	Examined   map[string]int // number of items examined, by description; a count of 0 means that the check was vacuous
}

// Add merges in the result of another check.
func (j *CheckResult) Add(other CheckResult) {
	j.Violations = append(j.Violations, other.Violations...)
	if j.Examined == nil {
		j.Examined = make(map[string]int)
	}

	for what, n := range other.Examined {
		j.Examined[what] += n
	}
}

// Vacuous returns the sorted descriptions of the checks that examined nothing.
func (j *CheckResult) Vacuous() (what []string) {
	for _, name := range slices.Sorted(maps.Keys(j.Examined)) {
		if j.Examined[name] == 0 {
			what = append(what, name)
		}
	}
	return what
}

// Violation describes a violated guarantee.
type Violation struct {
	Kind   string // a Kind constant, or a kind defined by package check or by a data type
	Detail string
	Op     *history.Op // nil if the violation involves more than one operation
}

func (v Violation) String() string {
	if v.Op == nil {
		return v.Kind + ": " + v.Detail
	}
	return fmt.Sprintf("%s: %s (%s, called at %s, %s, input %+v, output %+v, trace %+v)",
		v.Kind, v.Detail, v.Op.Process, v.Op.Call, v.Op.Outcome, v.Op.Input, v.Op.Output, v.Op.Trace)
}

// The kinds of violations that workloads report. Package check defines the others.
const (
	KindSum           = "sum"     // a counter does not match the acknowledged operations
	KindOverAdmission = "promise" // a limit admitted more than it guarantees
	KindPolicy        = "policy"  // an acknowledged change of a policy is missing
	KindSession       = "session" // a revoked or expired session is accepted, or a valid one is rejected
	KindLink          = "link"    // a link is lost or stale, has two codes, or has the same code as another link
	KindFlag          = "flag"    // the flags of an SDK or node do not match the writes up to its revision, or that revision decreases
	KindLease         = "lease"   // an SDK served a result that its lease or cache did not cover
	KindWatch         = "watch"   // a watcher missed an event, or got a wrong one
)

// Violationf returns a violation that is not about a single operation.
func Violationf(kind, format string, args ...any) Violation {
	return Violation{Kind: kind, Detail: fmt.Sprintf(format, args...)}
}

// Bounds is the range of values that a sum of increments may have. An acknowledged operation raises both bounds; an
// operation with an unknown outcome raises only Max.
type Bounds struct{ Min, Max uint64 }

// Contains reports whether n is in the range.
func (b Bounds) Contains(n uint64) bool { return b.Min <= n && n <= b.Max }

// With returns the range after another operation that adds n.
func (b Bounds) With(n uint64, outcome history.Outcome) Bounds {
	switch outcome {
	case history.Definite:
		return Bounds{b.Min + n, b.Max + n}
	case history.Unknown:
		return Bounds{b.Min, b.Max + n}
	}
	return b
}
