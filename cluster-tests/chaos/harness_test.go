package chaos

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/results"
	"github.com/holdfastdb/holdfast/fsm"
)

// The results page has a row for each kind of history. Publishing one kind replaces only that kind's row.
func TestPublishReplacesRowOfOneKind(t *testing.T) {
	path := t.TempDir() + "/page.md"
	if err := os.WriteFile(path, []byte("before\n<!-- measured: chaos -->\nold\n<!-- end: chaos -->\nafter\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	killLeader := &Result{
		Name: "kill-leader", Nodes: 3, Definite: 10, Unknown: 1, Faults: []Fault{{Kind: "kill-leader", Led: []uint32{1}}},
		Gaps: map[string][]time.Duration{"kill-leader": {time.Second, 3 * time.Second, 2 * time.Second}}, Network: "a network",
	}

	all := &Result{Name: "kill-all", Nodes: 5, Definite: 20, Failed: 2, Faults: []Fault{{Kind: "kill-all", Led: []uint32{1, 2}}}, Violations: []string{"x"}}
	publishAndExpect := func(kind string, histories []*Result, want ...string) {
		t.Helper()
		total := newTally()
		for _, r := range histories {
			total.add(r)
		}

		if err := publish(path, kind, total); err != nil {
			t.Fatal(err)
		}

		page, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}

		for _, text := range append(want, "before\n<!-- measured: chaos -->\n", "<!-- end: chaos -->\nafter\n", results.Commit()) {
			if !strings.Contains(string(page), text) {
				t.Errorf("no %q in:\n%s", text, page)
			}
		}
	}

	publishAndExpect("kill-leader", []*Result{killLeader}, "| kill-leader | 1 | 1 | 0 | 10 | 1 | 0 | 0 |", "Not measured yet: kill-follower, kill-all,")
	publishAndExpect("kill-all", []*Result{all}, "| kill-leader | 1 | 1 | 0 | 10 | 1 | 0 | 0 |", "| kill-all | 1 | 1 | 0 | 20 | 0 | 2 | 0 |",
		"| **all** | 2 | 2 | 0 | 30 | 1 | 2 | 0 |", "| 1 |  |\n", "6 processes were killed with SIGKILL; in 2 cases a leader was among them", "a network",
		"| kill-leader | 1s | 3 | 2s | too few | 3s | p99 ≤ 500ms: missed |")
	publishAndExpect("kill-all", []*Result{all, all}, "| kill-all | 2 | 2 | 0 | 40 | 0 | 4 | 0 |", "| **all** | 3 | 3 | 0 | 50 | 1 | 4 | 0 |")
}

// A 99th percentile needs a hundred samples. With fewer, the results page compares the longest write pause with the goal.
func TestPageUsesMaxPauseIfTooFewSamplesForP99(t *testing.T) {
	few := &tally{Heartbeat: lanHeartbeat, Gaps: map[string][]time.Duration{"kill-leader": {time.Second, 1600 * time.Millisecond}}}
	many := &tally{Gaps: map[string][]time.Duration{"transfer": slices.Repeat([]time.Duration{90 * time.Millisecond}, 199)}}
	many.Gaps["transfer"] = append(many.Gaps["transfer"], time.Second)

	page := totalsByKind{"lan": few, "transfer": many}.page()
	for _, want := range []string{
		"| kill-leader | 300ms | 2 | 1.6s | too few | 1.6s | p99 ≤ 500ms: missed |", "| transfer | 1s | 200 | 90ms | 90ms | 1s | p99 ≤ 250ms: met |",
	} {
		if !strings.Contains(page, want) {
			t.Errorf("no %q in:\n%s", want, page)
		}
	}
}

// fakeInput is the input of an operation of a fake data type.
type fakeInput string

func (fakeInput) DataType() string   { return "asked" }
func (a fakeInput) Describe() string { return string(a) }

// operation returns an operation that starts at call and returns at end, both in milliseconds.
func operation(call, end int, outcome history.Outcome) history.Op {
	return history.Op{Call: time.Duration(call) * time.Millisecond, Return: time.Duration(end) * time.Millisecond, Outcome: outcome, Input: fakeInput("what")}
}

// Only the pause in writes that begins with the fault is measured.
func TestGapsMeasuresOnlyPauseThatStartsAtFault(t *testing.T) {
	r := &run{faults: []Fault{{Kind: "kill-leader", From: 100 * time.Millisecond, Led: []uint32{1}}}}
	var ops []history.Op
	for _, end := range []int{10, 90, 110, 2110, 2120, 9000} {
		op := operation(0, end, history.Definite)
		op.Trace.Shard = 1
		ops = append(ops, op)
	}

	if got := r.gaps(ops)["kill-leader"]; len(got) != 1 || got[0] != 2*time.Second {
		t.Errorf("gaps() = %v, want [2s]", got)
	}
}

// The timeline page shows faults, leader changes, errors, notes and violations, and loads no external resources.
func TestTimelineRendersAllSections(t *testing.T) {
	path := t.TempDir() + "/timeline.html"
	res := &Result{
		Name: "kill-leader", Nodes: 3, Length: 10 * time.Second, Violations: []string{"a <violation>"}, Errors: map[string]int{"gone": 1}, Notes: []string{"a note"},
		Faults: []Fault{{Kind: "kill-leader", What: "kill -9 n1", From: time.Second, To: 2 * time.Second, Recovered: 3 * time.Second, Led: []uint32{1}}},
	}

	ops := []history.Op{
		operation(10, 20, history.Definite), operation(30, 9999, history.Unknown),
		operation(40, 50, history.Failed),
	}
	if err := writeTimeline(path, res, ops, []leaderChange{{at: 0, shard: 1, term: 2, node: "n1"}, {at: 2 * time.Second, shard: 1, term: 3, node: "n2"}}); err != nil {
		t.Fatal(err)
	}

	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	for _, want := range []string{"kill -9 n1", "a &lt;violation&gt;", "n2, term 3", "1 × gone", "what, called at 30ms", "a note", "<polyline"} {
		if !strings.Contains(string(page), want) {
			t.Errorf("no %q on the page", want)
		}
	}

	for _, forbidden := range []string{"http://", "https://", "src=", "ZgotmplZ", "NaN"} {
		if strings.Contains(string(page), forbidden) {
			t.Errorf("%q on the page", forbidden)
		}
	}
}

// A checksum entry in the Raft log carries the result of the previous comparison, so the first one has none and is not counted.
func TestComparisonsCountsOnlyEntriesWithAgreedChecksum(t *testing.T) {
	sum := func(agreed uint64) check.Entry {
		e := fsm.Entry{Kind: fsm.Checksum, MajorityHash: fsm.StateHash{Index: agreed}}
		return check.Entry{Data: e.Append(nil)}
	}
	if n := countComparisons([]check.Entry{sum(0), {}, sum(1), sum(3), {Type: raft.LogNoop, Data: sum(3).Data}}); n != 2 {
		t.Errorf("comparisons() = %d, want 2", n)
	}
}

// An operation with a long timeout may fail only if it overlaps a fault that caused a loss of quorum.
func TestFailuresAreToleratedOnlyDuringQuorumLoss(t *testing.T) {
	faults := []Fault{
		{Kind: "kill-leader", From: 0, To: 2 * time.Second, Recovered: 3 * time.Second, Serving: true},
		{Kind: "kill-all", From: 20 * time.Second, To: 21 * time.Second, Recovered: 25 * time.Second},
	}

	for _, tt := range []struct {
		call, end int // in milliseconds
		outcome   history.Outcome
		excused   bool
	}{
		{1_000, 2_000, history.Failed, false},
		{1_000, 60_000, history.Unknown, false}, // its client gave up long before
		{15_000, 60_000, history.Unknown, true},
		{15_000, 20_500, history.Failed, true},
		{24_000, 26_000, history.Failed, true},
		{26_000, 27_000, history.Failed, false},
	} {
		op := operation(tt.call, tt.end, tt.outcome)
		if got := excused(&op, faults); got != tt.excused {
			t.Errorf("excused(operation called at %d ms) = %v, want the opposite", tt.call, got)
		}
	}
}

// A node must exit cleanly on SIGTERM, and must not exit at any other time.
func TestUnexpectedNodeExitsAreReported(t *testing.T) {
	for name, test := range map[string]struct {
		script         string
		stops          bool // the script runs until the test sends SIGTERM
		wantCleanStop  bool
		wantUnexpected int
	}{
		"exits cleanly":                {"trap 'exit 0' TERM; echo up; while :; do sleep 0.01; done", true, true, 0},
		"exits with an error":          {"trap 'exit 3' TERM; echo up; while :; do sleep 0.01; done", true, false, 0},
		"ends by itself":               {"echo up; exit 0", false, true, 1},
		"ends by itself with an error": {"echo up; exit 1", false, true, 1},
	} {
		t.Run(name, func(t *testing.T) {
			n := &Node{Name: "n1", log: filepath.Join(t.TempDir(), "log")}
			if err := n.start(exec.CommandContext(t.Context(), "sh", "-c", test.script)); err != nil {
				t.Fatal(err)
			}

			n.proc.AwaitLog(t, "up")
			if !test.stops {
				<-n.proc.Exited()
			}
			if err := n.Stop(10 * time.Second); (err == nil) != test.wantCleanStop {
				t.Errorf("Stop: %v", err)
			}
			if got := n.UnexpectedExits(); len(got) != test.wantUnexpected {
				t.Errorf("UnexpectedExits() returned an unexpected number of exits, %d: %v", len(got), got)
			}
		})
	}
}

func TestCrashesAreRecognizedByTheirFirstLine(t *testing.T) {
	for line, want := range map[string]bool{
		"panic: runtime error: index out of range": true, "fatal error: concurrent map writes": true, "WARNING: DATA RACE": true,
		"holdfast: the state of replica n1/1 is not that of the others": false, "	panic: in the midst": false, "": false,
	} {
		if crashed([]byte(line)) != want {
			t.Errorf("crashed(%q) = %v, want the opposite", line, !want)
		}
	}
}
