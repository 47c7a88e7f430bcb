package main

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// stoppedNode starts a node, calls check when it is ready, stops the node, and returns its data directory.
func stoppedNode(t *testing.T, boltLog bool, check func(dir string)) string {
	t.Helper()
	dir := t.TempDir()
	p, err := process.Start(t.Context(), process.Config{
		GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0",
		Node: node.Config{Name: "left", Dir: dir, Gossip: "127.0.0.1:0", Bootstrap: true, Shards: 1, Replicas: 1, BoltLog: boltLog, Timing: devTiming},
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := p.WaitReady(t.Context()); err != nil {
		t.Fatal(err)
	}

	check(dir)
	if err := p.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	return dir
}

// runDebug runs a subcommand of holdfast debug.
func runDebug(t *testing.T, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	return shell.Run(t, append([]string{"debug"}, args...)...)
}

func TestDebugLogPrintsAllEntriesOfStoppedNode(t *testing.T) {
	for name, boltLog := range map[string]bool{"pebble": false, "boltdb": true} {
		t.Run(name, func(t *testing.T) {
			dir := stoppedNode(t, boltLog, func(dir string) {
				if _, errs, code := runDebug(t, "log", "--data", dir); code != cli.ExitRejected || !strings.Contains(errs, "stop the node first") {
					t.Errorf("while the node runs: exit code %d, want an error\n%s", code, errs)
				}
			})

			out, errs, code := runDebug(t, "log", "--data", dir, "-o", "json")
			if code != cli.ExitOK {
				t.Fatalf("exit code %d: %s", code, errs)
			}

			lines := json.NewDecoder(strings.NewReader(out))
			var h logHeader
			if err := lines.Decode(&h); err != nil {
				t.Fatal(err)
			}
			if h.Shard != 1 || h.First != 1 || h.Last < 3 || h.Applied.Index != h.Last || h.Applied.Term == 0 {
				t.Errorf("got the header %+v, want shard 1 with at least 3 entries, all applied", h)
			}

			sawTermStart := false
			for index := h.First; index <= h.Last; index++ {
				var e logEntry
				if err := lines.Decode(&e); err != nil {
					t.Fatalf("entry %d: %v", index, err)
				}
				if e.Index != index || e.Type == "" {
					t.Errorf("entry %d: %+v", index, e)
				}

				if e.Type == "command" {
					decoded, err := fsm.DecodeEntry(e.Data)
					if err != nil {
						t.Errorf("entry %d: %v", index, err)
					}
					sawTermStart = sawTermStart || decoded.Kind == fsm.TermStart
				}
			}

			if lines.More() || !sawTermStart {
				t.Errorf("more lines than entries, or no entry that starts a term:\n%s", out)
			}
			if out, errs, code := runDebug(t, "log", "--data", dir, "--shard", "0"); code != cli.ExitOK || !strings.Contains(out, "shard 0, applied up to entry ") {
				t.Errorf("the catalog: exit code %d, %s%s", code, out, errs)
			}
		})
	}
}

func TestDebugLogFailsWithoutData(t *testing.T) {
	if _, errs, code := runDebug(t, "log", "--data", t.TempDir()); code != cli.ExitRejected || !strings.Contains(errs, "node.json") {
		t.Errorf("exit code %d, %s", code, errs)
	}
}
