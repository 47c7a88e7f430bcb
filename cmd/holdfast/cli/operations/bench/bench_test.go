package bench

import (
	"encoding/json"
	"os"
	"runtime"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/clitest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/counters"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/links"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/sessions"
)

var shell = clitest.NewFor(New, counters.New, flags.New, links.New, queues.New, sessions.New)

func TestMain(m *testing.M) { os.Exit(shell.Main(m)) }

func TestFleetReportsCPUTimeAndDeletesItsCounters(t *testing.T) {
	for _, name := range []string{"counter-add", "counter-get", "rest-add"} {
		out := shell.Must(t, strings.Fields("bench "+name+" --fleet --keys 20 --clients 4 --rate 100 --warmup 0s --duration 200ms -o json")...)
		var r benchResult
		if err := json.Unmarshal([]byte(out), &r); err != nil || r.Ops != 20 || !r.Fleet {
			t.Errorf("bench %s: got %s, want 20 operations of a fleet", name, out)
		}
		if runtime.GOOS == "linux" && r.Client <= 0 {
			t.Errorf("bench %s: got %s, want the CPU time of the client", name, out)
		}
	}

	if out := shell.Must(t, "counter", "list", "-o", "json"); strings.Contains(out, "bench-") {
		t.Errorf("counters are left after the benchmark: %s", out)
	}
}

func TestFlagsAreRejectedWhereTheyWouldHaveNoEffect(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"bench flag-eval --fleet":                 "does not support --fleet",
		"bench counter-add --http-url http://lb/": "is for rest-add",
	})
}

func TestBenchDeletesItsSessions(t *testing.T) {
	active := func() (n float64) {
		var s struct{ Active map[string]float64 }
		if err := json.Unmarshal([]byte(shell.Must(t, "session", "stats", "-o", "json")), &s); err != nil {
			t.Fatal(err)
		}
		return s.Active["web"]
	}

	before := active()
	for _, line := range []string{"session-validate", "session-validate --cached 500ms", "session-create"} {
		args := append([]string{"bench"}, strings.Fields(line)...)
		out := shell.Must(t, append(args, strings.Fields("--keys 20 --clients 4 --warmup 0s --duration 200ms -o json")...)...)
		var r benchResult
		if err := json.Unmarshal([]byte(out), &r); err != nil || r.Ops == 0 || r.Errors+r.Unknown > 0 || r.Workload != args[1] || r.P50 <= 0 {
			t.Errorf("bench %s: %s", line, out)
		}
	}

	if after := active(); after != before {
		t.Errorf("got %v sessions after the benchmark, want %v as before", after, before)
	}
}

func TestBenchDeletesItsLinks(t *testing.T) {
	for _, name := range []string{"link-create", "link-redirect"} {
		out := shell.Must(t, strings.Fields("bench "+name+" --keys 20 --clients 4 --warmup 0s --duration 500ms -o json")...)
		var r benchResult
		if err := json.Unmarshal([]byte(out), &r); err != nil || r.Ops == 0 || r.Errors+r.Unknown > 0 {
			t.Errorf("bench %s: %s", name, out)
		}
	}

	if out := shell.Must(t, "link", "list", "-o", "json"); strings.Contains(out, "bench-") {
		t.Errorf("links are left after the benchmark: %s", out)
	}
}

func TestBenchDeletesItsFlag(t *testing.T) {
	out := shell.Must(t, strings.Fields("bench flag-eval --keys 20 --clients 1 --warmup 0s --duration 500ms -o json")...)
	var r benchResult
	if err := json.Unmarshal([]byte(out), &r); err != nil || r.Ops == 0 || r.Errors+r.Unknown > 0 {
		t.Errorf("bench flag-eval: %s", out)
	}

	if out := shell.Must(t, "flag", "list", "--project", benchProject, "-o", "json"); strings.Contains(out, "bench-") {
		t.Errorf("a flag is left after the benchmark: %s", out)
	}
}
