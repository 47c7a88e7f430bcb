package main

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
)

func TestRecoverEncryptedDirectoryWithBoltLogs(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	ring, report := &ringSource{file: filepath.Join(dir, "keys.json")}, filepath.Join(dir, "a.json")
	shell.Must(t, "encryption", "create", ring.file)

	start := func(name string, voters int, join ...string) *process.Process {
		const addr = "127.0.0.1:0"
		p, err := process.Start(ctx, process.Config{GRPC: addr, HTTP: addr, Peer: addr, Node: node.Config{
			Name: name, Dir: filepath.Join(dir, name), Gossip: addr, Shards: 1, Replicas: 3, Bootstrap: join == nil, Join: join, BoltLog: true,
			Timing: shard.Timing{Heartbeat: 300 * time.Millisecond}, Encryption: datadir.Encryption{Ring: ring.loadOffline}, Logger: slog.New(slog.DiscardHandler),
		}})

		must(err)
		for ; ; must(sleep.For(ctx, 10*time.Millisecond)) {
			if p.Node.Ready() == nil {
				if r := p.Node.Topology().Shards[0].Replicas; len(r) == voters && r[voters-1].Role == catalog.Voter {
					return p
				}
			}
		}
	}

	withoutKeys := "cluster recover --data " + filepath.Join(dir, "a")
	command := withoutKeys + " --encryption-keys " + ring.file
	wantError := func(line, want string) {
		t.Helper()
		if _, stderr, code := shell.Run(t, strings.Fields(line)...); code == cli.ExitOK || !strings.Contains(stderr, want) {
			t.Errorf("%s: got code %d and %q, want %q", line, code, stderr, want)
		}
	}

	a := start("a", 1)
	b := start("b", 2, a.Node.GossipAddr())
	wantError(command, "stop the node first")
	must(errors.Join(b.Close(ctx), a.Close(ctx)))
	wantError(withoutKeys, "encrypted")
	wantError("cluster recover --data "+dir, "check --data")
	wantError(command+" --confirm yes", "not the code")
	wantError(command+" "+ring.file, "not the output")

	run := func(flags string) string { return shell.Must(t, strings.Fields(command+flags)...) }
	must(os.WriteFile(report, []byte(run(" --report")), 0o600))
	var plan struct {
		Code    string
		Cluster string `json:"new_cluster_id"`
	}
	must(json.Unmarshal([]byte(run(" -o json "+report)), &plan))
	for _, step := range [][2]string{{"", "writes since"}, {" --confirm " + plan.Code, "Recovered"}, {" --confirm " + plan.Code, "already applied"}} {
		if got := run(step[0]); !strings.Contains(got, step[1]) {
			t.Errorf("with %q: got %q, want %q", step[0], got, step[1])
		}
	}

	a = start("a", 1)
	if got := a.Node.Topology().Cluster.ID; got != plan.Cluster {
		t.Errorf("the cluster id is %s, want %s", got, plan.Cluster)
	}
	must(a.Close(ctx))
}
