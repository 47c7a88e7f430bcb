package chaos

import (
	"errors"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// A history that fails to start still has a result, which contains a violation.
func TestRunReportsStartFailureAsViolation(t *testing.T) {
	res := Run(t, Plan{Name: "none", Kinds: []string{"earthquake"}, Nodes: 3})
	if len(res.Violations) != 1 || !strings.Contains(res.Violations[0], `no fault is named "earthquake"`) {
		t.Errorf("Violations = %q, want the error that stopped the history", res.Violations)
	}

	total := newTally()
	total.add(res)
	if page := (totalsByKind{"none": total}).page(); !strings.Contains(page, "| none | 1 |") || total.Violations != 1 {
		t.Errorf("the results page lacks the failed history:\n%s", page)
	}
}

// If an error aborts a history, the operations recorded until then are still verified.
func TestAbortedHistoryIsChecked(t *testing.T) {
	testenv.Slow(t)
	r := &run{t: t, plan: Plan{Name: "broken off", Nodes: 3, Heartbeat: lanHeartbeat, Length: time.Second}, rng: rand.New(rand.NewPCG(1, 0)), types: all.Types()}
	if err := r.begin(); err != nil {
		t.Fatal(err)
	}

	r.nemeses = []nemesis{{name: "no end", minDuration: 300 * time.Millisecond, keepsQuorum: true, inject: func(r *run) (func() error, error) {
		r.w.awaitSteps(20)
		r.describe("n2 goes for good", r.c.Nodes[1])
		r.c.Nodes[1].Kill()
		return func() error { return errors.New("it is not found") }, nil
	}}}

	res := r.history()
	if len(res.Violations) == 0 || res.Violations[0] != "end of no end: it is not found" {
		t.Errorf("Violations = %q, want the error that stopped the history", res.Violations)
	}
	if res.Definite == 0 || res.Entries == 0 || res.Replayed == 0 || res.Sampled == 0 {
		t.Errorf("nothing was checked: %+v", res)
	}
}
