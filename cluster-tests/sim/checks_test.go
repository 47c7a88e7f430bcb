package sim

import (
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/disk"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node"
)

// Shard time must match the true time within the clock tolerance, unless a leader has warned that its clock is wrong.
func TestCheckShardTimesReportsSkew(t *testing.T) {
	begin := time.Unix(1_700_000_000, 0)
	op := func(shardTime time.Duration, query bool) history.Op {
		return history.Op{
			Call: time.Minute, Return: time.Minute + time.Second, Outcome: history.Definite,
			Trace: client.Trace{Shard: 1, Index: 9, Query: query, Time: begin.Add(shardTime)},
		}
	}

	warned := []wrongClockWarning{{at: begin.Add(time.Minute), ahead: time.Hour, behind: 30 * time.Second}}
	for _, test := range []struct {
		name  string
		op    history.Op
		leads []wrongClockWarning
		found bool
	}{
		{"as called", op(time.Minute, false), nil, false},
		{"as reported", op(time.Minute+1400*time.Millisecond, false), nil, false},
		{"ahead", op(time.Minute+1600*time.Millisecond, false), nil, true},
		{"behind", op(time.Minute-600*time.Millisecond, false), nil, true},
		{"a query of an old state", op(time.Second, true), nil, false},
		{"a query ahead", op(time.Hour, true), nil, true},
		{"ahead, with a warning of the leader", op(time.Hour, false), warned, false},
		{"behind, with a warning of the leader", op(30*time.Second, false), warned, false},
		{"behind all clocks", op(20*time.Second, false), warned, true},
		{"ahead of all clocks", op(2*time.Hour, false), warned, true},
		{"before the wrong clock led", op(time.Hour, false), []wrongClockWarning{{at: begin.Add(time.Hour), ahead: time.Hour}}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			checked, tolerated, found := checkShardTimes([]history.Op{test.op}, begin, test.leads)
			if checked != 1 || (len(found) > 0) != test.found || (tolerated > 0) != (test.leads != nil && !test.found) {
				t.Errorf("checkShardTimes() = %d checked, %d tolerated, violations %v; want the outcome in the test table", checked, tolerated, found)
			}
		})
	}
}

// While at most one server has a fault, no operation may take longer than maxWait.
func TestCheckAvailabilityReportsLongWaitsWithQuorum(t *testing.T) {
	begin := time.Unix(1_700_000_000, 0)
	faultSpan := func(from, to time.Duration, oneServer bool) span {
		return span{"x", begin.Add(from * time.Second), begin.Add(to * time.Second), oneServer}
	}

	slowOp := func(from, to time.Duration) history.Op {
		return history.Op{Call: from * time.Second, Return: time.Hour, Ended: to * time.Second, Outcome: history.Definite}
	}

	neverMayFail := func(*history.Op) bool { return false }
	for _, test := range []struct {
		name     string
		op       history.Op
		spans    []span
		wantWait time.Duration
	}{
		{"no fault", slowOp(10, 31), nil, 21},
		{"not long", slowOp(10, 29), nil, 19},
		{"one server", slowOp(10, 40), []span{faultSpan(5, 50, true)}, 30},
		{"all servers", slowOp(10, 40), []span{faultSpan(5, 50, false)}, 0},
		{"before and after", slowOp(10, 40), []span{faultSpan(18, 25, false)}, 15},
		{"two faults at once", slowOp(10, 40), []span{faultSpan(5, 50, true), faultSpan(15, 36, true)}, 5},
		{"two faults, one after the other", slowOp(10, 40), []span{faultSpan(5, 20, true), faultSpan(20, 50, true)}, 30},
		{"another one later", slowOp(10, 40), []span{faultSpan(50, 60, false)}, 30},
	} {
		t.Run(test.name, func(t *testing.T) {
			longest, found := checkAvailability([]history.Op{test.op}, begin, test.spans, neverMayFail)
			if longest != test.wantWait*time.Second || (len(found) > 0) != (longest > maxWait) {
				t.Errorf("checkAvailability(): longest wait = %v, want %v; violations: %v", longest, test.wantWait*time.Second, found)
			}
		})
	}
}

// An operation with a long timeout must succeed, unless a fault on several servers is active or ended only recently.
func TestCheckAvailabilityReportsFailuresWithQuorum(t *testing.T) {
	begin := time.Unix(1_700_000_000, 0)
	opWith := func(outcome history.Outcome, took time.Duration) history.Op {
		return history.Op{Call: time.Minute, Return: time.Hour, Ended: time.Minute + took, Outcome: outcome}
	}

	allServersDown := func(from, to time.Duration) []span { return []span{{"x", begin.Add(from), begin.Add(to), false}} }
	for _, test := range []struct {
		name    string
		op      history.Op
		spans   []span
		mayFail bool
		found   bool
	}{
		{"rejected", opWith(history.Failed, time.Second), nil, false, true},
		{"unknown", opWith(history.Unknown, time.Second), nil, false, true},
		{"done", opWith(history.Definite, time.Second), nil, false, false},
		{"rejected, which is allowed", opWith(history.Failed, time.Second), nil, true, false},
		{"its caller gave up early", opWith(history.Failed, maxShortTimeout), nil, false, false},
		{"one server", opWith(history.Failed, time.Second), []span{{"x", begin, begin.Add(time.Hour), true}}, false, true},
		{"all servers", opWith(history.Failed, time.Second), allServersDown(0, time.Hour), false, false},
		{"all servers until not long ago", opWith(history.Failed, time.Second), allServersDown(0, 50*time.Second), false, false},
		{"all servers, long ago", opWith(history.Failed, time.Second), allServersDown(0, 30*time.Second), false, true},
		{"all servers, later", opWith(history.Failed, time.Second), allServersDown(2*time.Minute, 3*time.Minute), false, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			_, found := checkAvailability([]history.Op{test.op}, begin, test.spans, func(*history.Op) bool { return test.mayFail })
			if (len(found) > 0) != test.found {
				t.Errorf("checkAvailability(): violations = %v, want the outcome in the test table", found)
			}
		})
	}
}

// A fatal error on a node is expected only if it is a disk error and the simulated disk has actually failed a write.
func TestIsInjectedFailureAcceptsOnlyDiskErrors(t *testing.T) {
	l := &processRun{disk: disk.New().Reopen(nil)}
	if l.isInjectedFailure(disk.EIO) {
		t.Error("a disk error was treated as injected, although the disk has not failed any write")
	}

	l.disk.Fail(disk.EIO)
	if _, err := l.disk.Create("x", vfs.WriteCategoryUnspecified); !errors.Is(err, disk.EIO) {
		t.Fatal(err)
	}
	if !l.isInjectedFailure(fmt.Errorf("apply: %w", disk.EIO)) || !l.isInjectedFailure(fmt.Errorf("%w for 21s", node.ErrDiskStalled)) || l.isInjectedFailure(errors.New("the states differ")) {
		t.Error("want disk errors, and no other errors, to be treated as injected")
	}
}

// The checks detect replicas whose state hashes differ, and a node whose catalog is stale at the end of a run.
func TestDivergentChecksumsAndCatalogsAreReported(t *testing.T) {
	kinds := func(setUp func(c *Cluster)) (kinds []string) {
		c := New(Options{Nodes: 3, Shards: 1, Logger: slog.New(slog.DiscardHandler)})
		setUp(c)
		r := &Report{}
		c.checkWatches(r)

		for _, v := range append(r.Violations, c.violations...) {
			kinds = append(kinds, v.Kind)
		}
		return kinds
	}

	sums := func(last uint64) func(c *Cluster) {
		return func(c *Cluster) {
			c.compareSum("n1", 1, fsm.StateHash{Index: 5, Hash: 7})
			c.compareSum("n2", 1, fsm.StateHash{Index: 6, Hash: 8})
			c.compareSum("n2", 0, fsm.StateHash{Index: 5, Hash: 8})
			c.compareSum("n3", 1, fsm.StateHash{Index: 5, Hash: last})
		}
	}
	if found := kinds(sums(7)); len(found) != 0 {
		t.Errorf("equal checksums: violations = %v, want none", found)
	}

	if found := kinds(sums(9)); len(found) != 1 || found[0] != check.KindAgreement {
		t.Errorf("different checksums: violations = %v, want one of KindAgreement", found)
	}

	ends := func(followers ...check.Follower) func(c *Cluster) {
		return func(c *Cluster) {
			for i, f := range followers {
				c.watch.runs = append(c.watch.runs, &watchedRun{name: c.servers[i].name, server: c.servers[i], follower: f})
			}
		}
	}

	followerAt := check.FollowerAt
	if found := kinds(ends(followerAt(3), followerAt(3))); len(found) != 0 {
		t.Errorf("equal final catalogs: violations = %v, want none", found)
	}

	if found := kinds(ends(followerAt(3), followerAt(2))); len(found) != 1 || found[0] != check.KindWatch {
		t.Errorf("different final catalogs: violations = %v, want one of KindWatch", found)
	}
}

func TestOnlyLacksCoverageIsFalseIfRunHasOtherProblems(t *testing.T) {
	idle := func() *Report {
		return &Report{
			Faults: map[string]int{"kill": 1}, Ops: map[history.Outcome]int{history.Definite: 1000},
			Checked: 900, LeaseDecisions: 1, Examined: map[string]int{"sums": 0}, TimesChecked: 1, CatalogChanges: 1, Checksums: 1, Queries: 100,
		}
	}
	if !idle().OnlyLacksCoverage() {
		t.Errorf("OnlyLacksCoverage() = false, want true; coverage: %v", idle().checkCoverage())
	}

	for name, change := range map[string]func(r *Report){
		"no check is idle":         func(r *Report) { r.Examined["sums"] = 1 },
		"a violation":              func(r *Report) { r.addViolations(check.KindNode, errors.New("one")) },
		"no fault":                 func(r *Report) { r.Faults = nil },
		"few operations succeeded": func(r *Report) { r.Ops[history.Unknown] = 200 },
		"unanswered queries":       func(r *Report) { r.Unverifiable = 2 },
	} {
		r := idle()
		change(r)
		if r.OnlyLacksCoverage() {
			t.Errorf("%s: OnlyLacksCoverage() = true, want false", name)
		}
	}
}

// A simulation run must fail if any correctness check had no data to examine, because that check would pass vacuously.
func TestCheckCoverageFailsIfRunChecksTooLittle(t *testing.T) {
	good := func() *Report {
		return &Report{
			Faults: map[string]int{"kill": 1}, Ops: map[history.Outcome]int{history.Definite: 1000, history.Unknown: 10},
			Checked: 900, LeaseDecisions: 1, Examined: map[string]int{"sums": 1}, TimesChecked: 1, CatalogChanges: 1, Checksums: 1, Queries: 100, Unverifiable: 1,
		}
	}
	if err := good().checkCoverage(); err != nil {
		t.Error(err)
	}

	for name, mutate := range map[string]func(r *Report){
		"no fault": func(r *Report) { r.Faults = nil }, "few done": func(r *Report) { r.Ops[history.Unknown] = 200 },
		"unclear": func(r *Report) { r.Unverifiable = 2 }, "no leases": func(r *Report) { r.LeaseDecisions = 0 }, "a data type's check had nothing": func(r *Report) { r.Examined["sums"] = 0 },
		"no sums": func(r *Report) { r.Checksums = 0 },
	} {
		r := good()
		if mutate(r); r.checkCoverage() == nil {
			t.Errorf("%s: the run passed, want an error", name)
		}
	}

	r := &Report{}
	r.addViolations(check.KindNode, errors.New("one"), nil)
	if r.err() == nil || len(r.Violations) != 1 {
		t.Errorf("Violations = %v, want exactly one, and a failed run", r.Violations)
	}
}
