package storage

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// secret has no repetitions, so compression leaves it readable.
const secret = "Zq7#Lw2!Xv9@Kp4$Jr6%Hn8"

func openOnDisk(t *testing.T, dir string) *Engine {
	t.Helper()
	e, err := Open(Options{FS: vfs.Default, Dir: dir, OnFatal: func(err error) { t.Errorf("fatal: %v", err) }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
	return e
}

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestPurgeRemovesDeletedDataFromEveryKindOfFile(t *testing.T) {
	large := strings.Repeat("x", 8<<10)
	cases := []struct {
		name  string
		file  string // part of the name of a file that has the secret before the purge
		store func(t *testing.T, e *Engine, s *Shard)
	}{
		{"recycled write-ahead log", ".log", func(t *testing.T, _ *Engine, s *Shard) {
			set(t, s, "padding", large, "z", secret)
			set(t, s, "padding", "", "z", "")
		}},
		{"bounds of a table in the manifest", "MANIFEST", func(t *testing.T, _ *Engine, s *Shard) {
			set(t, s, secret, "x")
			mustSucceed(t, s.Compact(t.Context()))
			set(t, s, secret, "")
		}},
		{"key of a tombstone", ".sst", func(t *testing.T, _ *Engine, s *Shard) {
			set(t, s, secret, "")
		}},
		{"blob file with live values", ".blob", func(t *testing.T, e *Engine, s *Shard) {
			set(t, s, "z", secret+large)
			set(t, e.Shard(2), "live", large)
			mustSucceed(t, s.Compact(t.Context()))
			set(t, s, "z", "")
		}},
		{"overwritten value that a snapshot kept alive", ".sst", func(t *testing.T, e *Engine, s *Shard) {
			set(t, s, "A", secret)
			snapshot := e.db.NewSnapshot()
			set(t, s, "A", "live")
			mustSucceed(t, s.Compact(t.Context()))
			mustSucceed(t, snapshot.Close())
		}},
		{"destroyed shard in a shared table", ".sst", func(t *testing.T, e *Engine, s *Shard) {
			set(t, e.Shard(2), "z", secret)
			mustSucceed(t, s.Compact(t.Context()))
			mustSucceed(t, e.Shard(2).Destroy())
		}},
	}

	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				e := openOnDisk(t, dir)
				s := e.Shard(1)
				set(t, s, "A", "live")
				c.store(t, e, s)
				mustSucceed(t, e.db.Flush())

				before := testenv.Grep(t, dir, secret)
				if !slices.ContainsFunc(before, func(path string) bool { return strings.Contains(filepath.Base(path), c.file) }) {
					t.Fatalf("before the purge, the secret is in %v, want it in a %s file", before, c.file)
				}

				// The batch of an idle shard stays open after a read.
				idle := s.NewBatch()
				_, err := idle.Get([]byte("A"))
				mustSucceed(t, err)

				for range 2 {
					mustSucceed(t, e.Purge(t.Context()))
					if after := testenv.Grep(t, dir, secret); len(after) > 0 {
						t.Errorf("after the purge, the secret is in %v", after)
					}
				}

				mustSucceed(t, idle.Close())
				mustSucceed(t, e.Close())
				want(t, openOnDisk(t, dir).Shard(1), map[string]string{"A": "live"})
			})
		})
	}
}

func TestPurgeWaitsForOlderViewsAndFailsIfTheyStayOpen(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		e := openOnDisk(t, dir)
		s := e.Shard(1)
		set(t, s, "z", secret)
		view := s.View()
		set(t, s, "z", "")

		if err := e.Purge(t.Context()); err == nil {
			t.Fatal("the purge has succeeded although a view can still read the secret")
		}
		if value, err := view.Get([]byte("z")); string(value) != secret {
			t.Errorf("the view has %q (error %v), want the secret", value, err)
		}

		time.AfterFunc(time.Minute, func() { _ = view.Close() })
		mustSucceed(t, e.Purge(t.Context()))
		if after := testenv.Grep(t, dir, secret); len(after) > 0 {
			t.Errorf("after the purge, the secret is in %v", after)
		}
	})
}
