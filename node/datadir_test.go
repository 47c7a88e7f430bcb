package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// mustNotStart starts a node that must not start, and returns the error.
func mustNotStart(t *testing.T, dir string, change func(*Config)) string {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()

	fatal := make(chan error, 100)
	cfg := Config{
		Name: "n1", Dir: dir, Peer: lis, Gossip: "127.0.0.1:0", Bootstrap: true, Shards: 4, Replicas: 3,
		Types: []fsm.Type{limits.Type()}, OnFatal: func(err error) { fatal <- err },
	}

	change(&cfg)
	n, err := Open(context.Background(), cfg)
	if err == nil { // a shard's log is checked only when the catalog is known
		err = <-fatal
		_ = n.Close()
	}
	return err.Error()
}

// If a missing database or file were silently recreated, the node would have forgotten its votes and could vote twice.
func TestADataDirectoryWithAMissingPartIsRejected(t *testing.T) {
	for _, tt := range []struct {
		missing string
		bolt    bool
		wantErr string
	}{
		{"raft", false, "raft is missing"}, {"raft", true, "raft is missing"}, {"state", false, "state is missing"},
		{"catalog", false, "catalog is missing"}, {"catalog/group-0.db", false, "catalog is missing"},
		{"raft/marker.manifest.*", false, "raft is missing"}, {"raft/group-2.db", true, "log of group 2 is empty"},
		{"node.json", false, "no identity"},
	} {
		t.Run(strings.ReplaceAll(tt.missing, "/", "-"), func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			kind := func(cfg *Config) { cfg.BoltLog = tt.bolt }
			n := startTestNode(t, "n1", dir, "", kind)

			eventually(t, "ready", func() bool { return n.Ready() == nil })
			if err := n.Close(); err != nil {
				t.Fatal(err)
			}

			gone, err := filepath.Glob(filepath.Join(dir, tt.missing))
			if err != nil || len(gone) != 1 {
				t.Fatalf("%s is %v, %v", tt.missing, gone, err)
			}

			movedPath := filepath.Join(t.TempDir(), "aside")
			if err := os.Rename(gone[0], movedPath); err != nil {
				t.Fatal(err)
			}

			if errText := mustNotStart(t, dir, kind); !strings.Contains(errText, tt.wantErr) || !strings.Contains(errText, "--join") {
				t.Errorf("rejected with %q, want %q and advice", errText, tt.wantErr)
			}

			again := func(cfg *Config) { cfg.BoltLog, cfg.Bootstrap = tt.bolt, false } // like a restart
			if errText := mustNotStart(t, dir, again); !strings.Contains(errText, tt.wantErr) || !strings.Contains(errText, "--join") {
				t.Errorf("without --bootstrap rejected with %q, want %q and advice", errText, tt.wantErr)
			}
			if tt.wantErr == "log of group 2 is empty" {
				return // the rejected start has created the file again, as for a new shard
			}
			if err := os.Rename(movedPath, gone[0]); err != nil {
				t.Fatal(err)
			}
			if err := startTestNode(t, "n1", dir, "", kind).Close(); err != nil {
				t.Errorf("start after the part was restored: %v", err)
			}
		})
	}
}

// The operator needs the cause and the advice on one line.
func TestADamagedDataDirectoryIsRejectedWithAdvice(t *testing.T) {
	noise := func(b []byte) []byte {
		random := rand.New(rand.NewPCG(1, 1))
		for i := range b {
			b[i] = byte(random.Uint32())
		}
		return b
	}

	half := func(b []byte) []byte { return b[:len(b)/2] }
	for file, damage := range map[string]func([]byte) []byte{
		"catalog/group-0.db": half, "raft/MANIFEST-*": noise, "state/MANIFEST-*": noise, "state/*.sst": half,
	} {
		t.Run(strings.ReplaceAll(file, "/", "-"), func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			n := startTestNode(t, "n1", dir, "")

			eventually(t, "ready", func() bool { return n.Ready() == nil })
			if err := n.stores.state.Shard(catalogGroup).Compact(t.Context()); err != nil {
				t.Fatal(err)
			}

			if err := n.Close(); err != nil {
				t.Fatal(err)
			}

			files, err := filepath.Glob(filepath.Join(dir, file))
			if err != nil || len(files) == 0 {
				t.Fatalf("no files %s: %v", file, err)
			}

			for _, path := range files {
				b, err := os.ReadFile(path)
				if err == nil {
					err = os.WriteFile(path, damage(b), 0o600)
				}
				if err != nil {
					t.Fatal(err)
				}
			}

			errText := mustNotStart(t, dir, func(*Config) {})
			if !strings.Contains(errText, dir+" is damaged") || !strings.Contains(errText, "--join") || strings.Contains(errText, "\n") {
				t.Errorf("rejected with %q, want the damage and advice on one line", errText)
			}
		})
	}
}

// With another log format the node would not find its log, its term and its votes, and could vote twice.
func TestAnotherLogFormatIsRejected(t *testing.T) {
	dir := t.TempDir()
	n := startTestNode(t, "n1", dir, "")
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}

	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()

	n, err = Open(context.Background(), Config{
		Name: "n1", Dir: dir, Peer: lis, Gossip: "127.0.0.1:0", Bootstrap: true, Shards: 4, Replicas: 3, BoltLog: true,
		Types: []fsm.Type{limits.Type()},
	})
	if err == nil {
		_ = n.Close()
		t.Fatal("started with another log format")
	}

	if !strings.Contains(err.Error(), "--raft-log=pebble") {
		t.Errorf("the error does not say what to do: %v", err)
	}
	if err := startTestNode(t, "n1", dir, "").Close(); err != nil {
		t.Error(err)
	}
}

func TestFeatureLevelIsPersistedAndNeverDecreases(t *testing.T) {
	dir := t.TempDir()
	n := startTestNode(t, "n1", dir, "")
	defer n.Close()

	if id, err := os.ReadFile(filepath.Join(dir, "node.json")); !strings.Contains(string(id), fmt.Sprintf(`"level": %d,`, fsm.Level)) {
		t.Errorf("the identity is %s (%v), want level %d", id, err, fsm.Level)
	}

	for _, older := range []catalog.Node{newJoiner(n).record(), {ID: "new", Name: "new", Peer: "127.0.0.1:1"}} {
		older.Level = fsm.Level - 1
		_, err := n.catalog.command(t.Context(), catalog.Call(catalog.OpPutNode, older))
		if err == nil || !strings.Contains(err.Error(), "install the version") {
			t.Errorf("node %s: got error %v, want a rejection with advice", older.Name, err)
		}
	}
}

func TestExistingDataDirectoryIsRestrictedToOwner(t *testing.T) {
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}

	for _, start := range []string{"first", "second"} { // the second start finds all files of a node, and fails if ownFiles is incomplete
		n := startTestNode(t, "n1", dir, "")
		eventually(t, "ready", func() bool { return n.Ready() == nil })
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}

		info, err := os.Stat(dir)
		if err != nil || info.Mode().Perm() != 0o700 {
			t.Errorf("after the %s start: %v, %v", start, info.Mode(), err)
		}

		if err := os.Chmod(dir, 0o755); err != nil {
			t.Fatal(err)
		}
	}
}
