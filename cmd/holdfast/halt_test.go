package main

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// withoutTasks returns a damaged copy of a backup: the task rows are missing, but their queues still list the tasks.
func withoutTasks(t *testing.T, from string) (dir string) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	b, err := backup.Open(t.Context(), from, "", nil)
	must(err)
	defer b.Close()

	m := b.Manifest
	m.Shards = slices.Clone(m.Shards)
	for i := range m.Shards {
		m.Shards[i].Types = nil
	}

	dir = t.TempDir()
	w, err := backup.Create(t.Context(), dir, m, nil)
	must(err)
	defer w.Close()

	for _, s := range b.Shards {
		for i := range s.Types {
			must(b.Rows(t.Context(), &s.Types[i], func(key, value []byte) error {
				if key[0] == queues.TypeID && key[1] == 't' {
					return nil
				}
				return w.Add(s.ID, key, value)
			}))
		}
	}

	_, err = w.Commit(nil)
	must(err)
	return dir
}

func TestDamagedBackupHaltsOneShardUntilItsCommandIsSkipped(t *testing.T) {
	testenv.Slow(t)
	old, intactBackup := *shell, t.TempDir()
	old.Cluster = holdfasttest.Start(t, 1)
	old.Must(t, "queue", "enqueue", "mail", "--type", "t")
	old.Must(t, "backup", "create", intactBackup)
	damagedBackup := withoutTasks(t, intactBackup)

	s := *shell
	s.Cluster = holdfasttest.Start(t, 3)
	for _, command := range []string{"verify", "restore"} {
		if _, stderr, code := s.Run(t, "backup", command, damagedBackup); code == 0 || !strings.Contains(stderr, "do not agree") {
			t.Fatalf("%s: exit code %d, %s", command, code, stderr)
		}
	}

	s.Must(t, "backup", "restore", damagedBackup, "--type", "queues", "--accept-damaged")
	s.Must(t, "backup", "resume")
	shortCtx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	if _, _, code := s.RunAt(shortCtx, s.Cluster.Addrs()[0], "queue", "lease", "mail"); code == 0 {
		t.Fatal("leasing a task whose row is missing succeeded, want an error")
	}

	// Workers poll the damaged queue until the test ends.
	pollCtx, stopPolling := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stopPolling()
	for range 4 {
		workers.Go(func() {
			for sleep.For(pollCtx, 50*time.Millisecond) == nil {
				s.RunAt(pollCtx, s.Cluster.Addrs()[0], "queue", "lease", "mail")
			}
		})
	}

	advice := regexp.MustCompile(`command queues.lease failed .* run holdfast (cluster skip \d+ \d+)`)
	var found []string
	for found == nil && sleep.For(t.Context(), 200*time.Millisecond) == nil {
		stdout, stderr, _ := s.Run(t, "cluster", "health")
		found = advice.FindStringSubmatch(stdout + stderr)
	}

	s.Must(t, "key", "create", "still-works", "--grant", "read")
	if _, stderr, code := s.Run(t, "backup", "create", t.TempDir()); code == 0 || !strings.Contains(stderr, "has halted") {
		t.Errorf("a backup during the halt: exit code %d, %s", code, stderr)
	}

	skip := strings.Fields(found[1])

	// A skip is rejected during an election, and while a node is slow to report its status.
	testproc.Eventually(t, "skip without confirmation", func() error {
		_, stderr, code := s.Run(t, skip...)
		if code == 0 {
			t.Fatal("a skip without confirmation succeeded")
		}
		if !strings.Contains(stderr, "--yes") {
			return fmt.Errorf("exit code %d, %s", code, stderr)
		}
		return nil
	})
	testproc.Eventually(t, "skip", func() error {
		if _, stderr, code := s.Run(t, append(skip, "--yes")...); code != 0 {
			return fmt.Errorf("exit code %d, %s", code, stderr)
		}
		return nil
	})
	s.Must(t, "cluster", "health", "--wait", "1m")
	if _, stderr, code := s.Run(t, "queue", "lease", "mail"); code == 0 || !strings.Contains(stderr, "blocked for a few minutes") {
		t.Errorf("a lease after the skip: exit code %d, %s", code, stderr)
	}

	s.Must(t, "queue", "pause", "mail")
	s.Must(t, "cluster", "health", "--wait", "1m")
	if out := s.Must(t, "audit", "list"); !strings.Contains(out, "SkipEntry") {
		t.Errorf("the audit log lacks the skip:\n%s", out)
	}
}
