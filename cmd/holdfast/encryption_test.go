package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
)

func TestEncryptionKeyLifecycle(t *testing.T) {
	keys := filepath.Join(t.TempDir(), "keys.json")
	dir := t.TempDir()
	data := " --data " + dir

	dev := "dev --shards 1 --grpc 127.0.0.1:0 --http 127.0.0.1:0" + data
	run := func(flags ...string) {
		t.Helper()
		stdout, stderr, stop := shell.Start(t, append(strings.Fields(dev), flags...)...)
		go discard(stderr)
		if ready, code := stdout.Scan(), stop(); !ready || code != cli.ExitOK {
			t.Fatalf("dev %v: ready %t, exit code %d", flags, ready, code)
		}
	}

	shell.Must(t, "encryption", "create", keys)
	ring, err := keyring.Read(keys)
	if err != nil {
		t.Fatal(err)
	}

	first := fmt.Sprint(ring.Primary())
	run("--encryption-keys", keys)
	if out := shell.Must(t, "encryption", "status", "--data", dir); !strings.Contains(out, first) {
		t.Errorf("status: got %q, want key %s", out, first)
	}

	shell.CheckFormats(t, "encryption status"+data)
	remove := "encryption remove " + keys + " " + first
	shell.CheckExit(t, cli.ExitRejected, map[string]string{remove + " --force": "rotate first"})
	shell.Must(t, "encryption", "rotate", keys)

	shell.CheckExit(t, cli.ExitRejected, map[string]string{
		remove + data:                            "still needs key " + first,
		dev:                                      "pass the key ring with --encryption-keys",
		"debug log" + data:                       "pass the key ring with --encryption-keys",
		dev + " --encryption-keys-command false": "exit status 1",
		dev + " --encryption-keys-command true":  "not a JSON keyset",
		dev + " --encryption-keys-command yes":   "the command failed",
	})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		remove: "--data",
		dev + " --encryption-keys a --encryption-keys-command b":       "only one of",
		dev + " --encryption-keys " + keys + " --session-keys " + keys: "is also a session key",
	})

	run("--encryption-keys-command", "cat "+keys)
	if out := shell.Must(t, strings.Fields(remove+data)...); strings.Contains(out, first) {
		t.Errorf("the removed key is still listed:\n%s", out)
	}

	for _, shard := range []string{"0", "1"} {
		if out := shell.Must(t, "debug", "log", "--data", dir, "--shard", shard, "--encryption-keys", keys); !strings.Contains(out, "term start") {
			t.Errorf("the log of shard %s has no term start:\n%s", shard, out)
		}
	}

	keyset, err := os.ReadFile(keys)
	if err != nil {
		t.Fatal(err)
	}

	t.Setenv(keysetVariable, string(keyset))
	run()
	if out := shell.Must(t, "debug", "join-secret", "--data", dir); !regexp.MustCompile(`^[0-9a-f]{64}\n$`).MatchString(out) {
		t.Errorf("join-secret: got %q, want 64 hexadecimal digits", out)
	}
}
