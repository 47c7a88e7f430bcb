package chaos

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/results"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// oracle is a correctness check. Its violations are recognized by a substring of their message.
type oracle struct{ name, substring string }

var (
	byCounts    = oracle{"counts", ", want at least"}
	byPorcupine = oracle{"porcupine", "have no order that explains them"}
	byReplay    = oracle{"replay", "the model says"}
	byLogs      = oracle{"logs", "acknowledged, but missing in the log"}
	byStates    = oracle{"comparison of states", "is not that of the other replicas"}
)

// injectedBugs lists the injected bugs, each with the checks that must all detect it.
var injectedBugs = []struct {
	bug        inject.Bug
	name       string
	kinds      []string
	detectedBy []oracle
}{
	{inject.SkipDedup, "a repeated frame is executed again", []string{"kill-leader", "vanish-leader", "kill-leader", "kill-leader", "vanish-leader", "kill-leader"}, []oracle{byCounts, byPorcupine, byReplay}},
	{inject.AckBeforeQuorum, "writes are acknowledged before a follower has them", []string{"partition-leader", "vanish-leader"}, []oracle{byCounts, byPorcupine, byLogs}},
	{inject.LocalClock, "a state machine reads the clock", []string{"kill-follower"}, []oracle{byStates}},
}

// maxRunsPerBug is the maximum number of runs per bug. Several may be needed, because byCounts does not detect every lost write.
const maxRunsPerBug = 10

// This tests the correctness checks themselves: each must report a violation when the nodes run with a known bug.
func TestInjectedBugsAreDetected(t *testing.T) {
	s := readSettings(t)
	if s.minutes == 0 || !s.wants(injectedBugsKind) {
		t.Skip("rebuilds the binary for each bug, four minutes: make chaos runs it, alone with CHAOS_KINDS=planted")
	}

	var page strings.Builder
	line(&page, "bug", "faults", "violations", "found by (times)")
	line(&page, "---", "---", "---", "---")

	for i, b := range injectedBugs {
		t.Run(strings.ReplaceAll(b.name, " ", "-"), func(t *testing.T) {
			// A check that samples keys detects a bug only if a fault hits a request for a sampled key. Repeat the run until every check
			// has detected the bug.
			var violations []string
			missedBug := func(o oracle) bool {
				return !slices.ContainsFunc(violations, func(v string) bool { return strings.Contains(v, o.substring) })
			}

			for run := 0; run < maxRunsPerBug && slices.ContainsFunc(b.detectedBy, missedBug); run++ {
				// A cluster stops when its test ends, so a subtest frees the network namespace names for the next run.
				t.Run(fmt.Sprint("run ", run+1), func(t *testing.T) {
					res := Run(t, Plan{
						Name: injectedBugsKind, Kinds: b.kinds, EachFaultOnce: true, Nodes: 3, Seed: s.seed + uint64(i+run*len(injectedBugs)), Heartbeat: lanHeartbeat, Bug: b.bug,
						Dir: artefacts(t, s.dir, fmt.Sprintf("planted-%d-%d", i, run)),
					})
					violations = append(violations, res.Violations...)
				})
			}

			var found []string
			for _, o := range b.detectedBy {
				n := 0
				for _, v := range violations {
					if !strings.Contains(v, o.substring) {
						continue
					}
					if n++; n == 1 {
						t.Logf("found by %s: %.300s", o.name, v)
					}
				}

				if n == 0 {
					t.Errorf("got %d violations, but none from %s: %.2000s", len(violations), o.name, violations)
				}
				found = append(found, fmt.Sprintf("%s: %d", o.name, n))
			}

			line(&page, b.name, strings.Join(b.kinds, ", "), len(violations), strings.Join(found, ", "))
		})
	}

	if s.out != "" {
		fmt.Fprintf(&page, "\n%s, commit %s.\n", time.Now().UTC().Format(time.DateOnly), results.Commit())
		if err := results.Write(s.out, injectedBugsKind, page.String()); err != nil {
			t.Error(err)
		}
	}
}
