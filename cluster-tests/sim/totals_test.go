package sim

import (
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/results"
)

// totals accumulates the reports of all simulation runs of a test.
type totals struct {
	mu               sync.Mutex
	runs             int
	firstSeed        uint64
	lastSeed         uint64
	faults           map[string]int
	ops              map[history.Outcome]int
	opsByType        models.OpCounts
	sum              Report // the reports' counts added up, and the maxima of their wait and recovery times
	sampled          check.SamplingResult
	violationsByKind map[string]int
	cpuTime          time.Duration // CPU time of all runs
}

func newTotals() *totals {
	return &totals{faults: make(map[string]int), ops: make(map[history.Outcome]int), opsByType: make(models.OpCounts), violationsByKind: make(map[string]int)}
}

func (s *totals) add(r *Report, sampled *check.SamplingResult) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.runs++; s.runs == 1 {
		s.firstSeed = r.Seed
		s.lastSeed = r.Seed
	}

	s.firstSeed = min(s.firstSeed, r.Seed)
	s.lastSeed = max(s.lastSeed, r.Seed)

	for kind, n := range r.Faults {
		s.faults[kind] += n
	}

	for outcome, n := range r.Ops {
		s.ops[outcome] += n
	}

	s.opsByType.Add(r.OpsByType)
	for _, v := range r.Violations {
		s.violationsByKind[v.Kind]++
	}

	t := &s.sum
	t.FaultDuration += r.FaultDuration
	t.MaxSingleFaultWait = max(t.MaxSingleFaultWait, r.MaxSingleFaultWait)
	t.RecoveryTime = max(t.RecoveryTime, r.RecoveryTime)

	for to, from := range map[*int]int{
		&t.Splits: r.Splits, &t.Moved: r.Moved,
		&t.Terms: r.Terms, &t.SnapshotInstalls: r.SnapshotInstalls, &t.Entries: r.Entries, &t.Checked: r.Checked, &t.LeaseDecisions: r.LeaseDecisions,
		&t.TimesChecked: r.TimesChecked, &t.ExpectedTimeSkews: r.ExpectedTimeSkews, &t.Queries: r.Queries, &t.Unverifiable: r.Unverifiable, &t.CatalogChanges: r.CatalogChanges, &t.Checksums: r.Checksums,
		&s.sampled.Keys: sampled.Keys, &s.sampled.Operations: sampled.Operations, &s.sampled.Skipped: sampled.Skipped, &s.sampled.UncheckedOps: sampled.UncheckedOps,
	} {
		*to += from
	}

	t.MessageFaults += r.MessageFaults
	if t.Examined == nil {
		t.Examined = make(map[string]int)
		t.ByType = make(map[string]int)
	}

	for name, n := range r.ByType {
		t.ByType[name] += n
	}

	for what, n := range r.Examined {
		t.Examined[what] += n
	}
}

func (s *totals) faultCount() (sum int) {
	for _, n := range s.faults {
		sum += n
	}
	return sum
}

// wantEveryType fails the test if a data type has less than 5% of the operations.
func (s *totals) wantEveryType(t *testing.T) {
	t.Helper()
	if names := s.opsByType.Underrepresented(all.Types()); len(names) > 0 {
		t.Errorf("data types %q each got less than 5 percent of the operations: %v", names, s.opsByType)
	}
}

// goalSpeed is the target speed of the simulation, in virtual minutes per minute of CPU time.
const goalSpeed = 100

// page renders the totals as the simulation's section of the results page.
func (s *totals) page() string {
	var b strings.Builder
	cuts := 0
	for kind, n := range s.faults {
		if strings.HasPrefix(kind, "power cut") {
			cuts += n
		}
	}

	fmt.Fprintf(&b, "| figure | |\n| --- | --- |\n")
	row := func(what, format string, args ...any) {
		fmt.Fprintf(&b, "| %s | %s |\n", what, fmt.Sprintf(format, args...))
	}

	row("seeds", "%d, from %d to %d", s.runs, s.firstSeed, s.lastSeed)
	row("virtual time under faults", "%.1f hours", s.sum.FaultDuration.Hours())
	speed := s.sum.FaultDuration.Minutes() / max(s.cpuTime.Minutes(), 1e-9)

	verdict := "missed"
	if speed >= goalSpeed {
		verdict = "met"
	}

	row(fmt.Sprintf("virtual minutes per minute of CPU time (goal: %d)", goalSpeed), "%.0f: %s", speed, verdict)
	row("faults that had an effect", "%d", s.faultCount())
	row("of these, power cuts", "%d", cuts)
	row("messages lost, repeated or delayed", "%d", s.sum.MessageFaults)
	row("elections; snapshots sent to replicas", "%d; %d", s.sum.Terms, s.sum.SnapshotInstalls)
	row("operations that succeeded; failed; have an unknown outcome", "%d; %d; %d", s.ops[history.Definite], s.ops[history.Failed], s.ops[history.Unknown])
	row("responses compared with the models", "%d; the models could not evaluate %d of %d queries", s.sum.Checked, s.sum.Unverifiable, s.sum.Queries)
	row("operations checked by porcupine", "%d, on %d keys; %d operations and %d keys were left out", s.sampled.Operations, s.sampled.Keys, s.sampled.UncheckedOps, s.sampled.Skipped)
	row("local rate-limit decisions compared with their leases", "%d", s.sum.LeaseDecisions)

	for _, name := range slices.Sorted(maps.Keys(s.sum.ByType)) {
		row("responses and decisions checked for "+name, "%d", s.sum.ByType[name])
	}

	for _, what := range slices.Sorted(maps.Keys(s.sum.Examined)) {
		row(what, "%d", s.sum.Examined[what])
	}

	row("shard times compared with the true time", "%d; %d were wrong while a leader warned of its clock", s.sum.TimesChecked, s.sum.ExpectedTimeSkews)
	row("catalog changes seen by nodes", "%d", s.sum.CatalogChanges)
	row("state hashes compared", "%d", s.sum.Checksums)
	row("longest wait while at most one server had a fault", "%v", s.sum.MaxSingleFaultWait.Round(time.Millisecond))
	row("recovery after the last fault", "%v at most", s.sum.RecoveryTime.Round(time.Millisecond))

	violations := 0
	for _, n := range s.violationsByKind {
		violations += n
	}

	row("violations", "%d", violations)
	for _, kind := range slices.Sorted(maps.Keys(s.violationsByKind)) {
		row("of these, "+kind, "%d", s.violationsByKind[kind])
	}

	b.WriteString("\n" + s.opsByType.Table())
	fmt.Fprintf(&b, "\n| fault | times |\n| --- | --- |\n")

	for _, kind := range slices.Sorted(maps.Keys(s.faults)) {
		row(kind, "%d", s.faults[kind])
	}

	fmt.Fprintf(&b, "\n%s, %s, commit %s.\n", runtime.Version(), time.Now().Format(time.DateOnly), results.Commit())
	return b.String()
}

func TestTotalsPageContainsFigures(t *testing.T) {
	s := newTotals()
	r := &Report{
		Seed: 7, FaultDuration: 90 * time.Minute, Faults: map[string]int{"kill": 2, "power cut of all": 3}, Ops: map[history.Outcome]int{history.Unknown: 4},
		OpsByType: models.OpCounts{"links": 1, "files": 3}, Checked: 55, ByType: map[string]int{"sessions": 5}, Examined: map[string]int{"sums": 3}, Violations: []check.Violation{{Kind: check.KindLost}},
	}

	s.add(r, &check.SamplingResult{Operations: 9})
	s.add(&Report{Seed: 8, Checked: 1}, &check.SamplingResult{})
	s.cpuTime = 3 * time.Minute

	text := s.page()
	for _, want := range []string{
		"| seeds | 2, from 7 to 8 |", "| 1.5 hours |", "(goal: 100) | 30: missed |", "power cuts | 3 |", "| 0; 0; 4 |", "with the models | 56;", "| sums | 3 |", "| files | 3 | 75.0 % |", "| responses and decisions checked for sessions | 5 |", "| violations | 1 |", "| of these, lost | 1 |", "| kill | 2 |",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("the page lacks %q:\n%s", want, text)
		}
	}
}
