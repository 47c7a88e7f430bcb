package main

import (
	"bufio"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestListenErrorMentionsItsFlag(t *testing.T) {
	taken := shell.Addrs()[0]
	for _, tt := range []struct {
		flag, addr string
		code       int
		wantText   string
	}{
		{"--grpc", "192.0.2.1:0", cli.ExitUsage, "no such address"},
		{"--http", taken, cli.ExitRejected, "the address is already in use"},
		{"--gossip", taken, cli.ExitRejected, "the address is already in use"},
	} {
		out, errs, code := shell.Run(t, "start", "--bootstrap", "--insecure", "--data", t.TempDir(), "--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0",
			"--peer", "127.0.0.1:0", "--gossip", "127.0.0.1:0", tt.flag, tt.addr)
		if code != tt.code || !strings.Contains(errs, "holdfast: "+tt.flag+" "+tt.addr+": ") || !strings.Contains(errs, tt.wantText) {
			t.Errorf("%s %s: exit code %d\n%s%s", tt.flag, tt.addr, code, out, errs)
		}
	}
}

func TestStartWithoutSessionKeysWarnsOnce(t *testing.T) {
	keys := filepath.Join(t.TempDir(), "keys.json")
	shell.Must(t, "session", "keys", "create", keys)
	shell.Must(t, "session", "keys", "rotate", keys)

	addresses := strings.Fields("--grpc 127.0.0.1:0 --http 127.0.0.1:0")
	others := strings.Fields("--peer 127.0.0.1:0 --gossip 127.0.0.1:0 --bootstrap")
	for name, tt := range map[string]struct {
		args  []string
		warns int
	}{
		"start":           {slices.Concat([]string{"start"}, addresses, others), 1},
		"start with keys": {slices.Concat([]string{"start", "--session-keys", keys}, addresses, others), 0},
		"dev":             {slices.Concat([]string{"dev"}, addresses), 0},
	} {
		stdout, stderr, stop := shell.Start(t, append(tt.args, "--data", t.TempDir())...)
		warned := make(chan int, 1)
		go func() {
			n := 0
			for stderr.Scan() {
				n += strings.Count(stderr.Text(), "unencrypted")
			}
			warned <- n
		}()

		if !stdout.Scan() || !strings.Contains(stdout.Text(), "ready") {
			t.Fatalf("%s: the first line is %q, want the ready line", name, stdout.Text())
		}
		if code := stop(); code != cli.ExitOK {
			t.Errorf("%s: exit code %d", name, code)
		}
		if n := <-warned; n != tt.warns {
			t.Errorf("%s: got %d warnings about unencrypted session data, want %d", name, n, tt.warns)
		}
	}
}

// By default, start creates a cluster with three replicas, so a single node is not healthy. dev sets the number of
// replicas to the number of its nodes.
func TestDevAdjustsReplicasOfExistingData(t *testing.T) {
	data := t.TempDir()
	for _, tt := range []struct {
		line, wait string
		code       int
	}{
		{"start --peer 127.0.0.1:0 --gossip 127.0.0.1:0 --bootstrap", "0s", cli.ExitRejected},
		{"dev", "10s", cli.ExitOK},
	} {
		stdout, stderr, stop := shell.Start(t, append(strings.Fields(tt.line), "--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data", data)...)
		go discard(stderr)
		if !stdout.Scan() {
			t.Fatalf("%s did not become ready", tt.line)
		}

		_, addr, _ := strings.Cut(stdout.Text(), "grpc=")
		go discard(stdout)
		if out, errs, code := shell.RunAt(t.Context(), addr, "cluster", "health", "--wait", tt.wait); code != tt.code {
			t.Errorf("%s: exit code %d, want %d\n%s%s", tt.line, code, tt.code, out, errs)
		}

		if code := stop(); code != cli.ExitOK {
			t.Errorf("%s exited with code %d", tt.line, code)
		}
	}
}

func TestDevDoesNotIgnoreOrOverwriteExistingData(t *testing.T) {
	withNodeIn := func(folder string) string {
		data := t.TempDir()
		noError(t, os.MkdirAll(filepath.Join(data, folder), 0o700))
		noError(t, os.WriteFile(filepath.Join(data, folder, "node.json"), nil, 0o600))
		return " --data " + data
	}

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"dev --nodes 3" + withNodeIn("."):         "has the data of a single node",
		"dev" + withNodeIn("n1"):                  "has the data of several nodes",
		"dev --demo" + withNodeIn("."):            "the demo would overwrite",
		"dev --demo --auth --data " + t.TempDir(): "neither TLS nor --auth",
	})
}

// discard reads the remaining output, so that the command does not block on writing it.
func discard(s *bufio.Scanner) {
	for s.Scan() {
	}
}
