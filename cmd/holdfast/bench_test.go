package main

import (
	"encoding/json"
	"strings"
	"testing"
)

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
