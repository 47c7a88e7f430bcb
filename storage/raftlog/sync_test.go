package raftlog

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
)

// A stalled disk must be detected whether it blocks a WAL append or a sync. A disk that is merely slow must not look stalled.
func TestSyncPendingReturnsTheAgeOfTheOldestUnfinishedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := Open(Options{FS: vfs.NewMem(), Dir: "log", BeforeSync: func() { time.Sleep(time.Second) }, OnFatal: func(err error) { t.Error(err) }})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()

		l, err := s.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		l.DeferSyncs()
		expect := func(want time.Duration, when string) {
			t.Helper()
			synctest.Wait()
			if got := s.SyncPending(); got != want {
				t.Errorf("%s: pending for %v, want %v", when, got, want)
			}
		}

		store := func(index uint64) {
			t.Helper()
			if err := l.StoreLog(&raft.Log{Index: index, Term: 1}); err != nil {
				t.Fatal(err)
			}
		}

		expect(0, "nothing was written")
		store(1)
		synctest.Wait()
		time.Sleep(900 * time.Millisecond)
		store(2)
		expect(900*time.Millisecond, "the first sync is under way")
		time.Sleep(600 * time.Millisecond)
		expect(600*time.Millisecond, "the second sync is under way, for a write that arrived during the first")
		time.Sleep(time.Second)
		expect(0, "all is on disk")

		id := s.syncer.beginWrite() // simulate an append to the write-ahead log that blocks
		time.Sleep(time.Minute)
		expect(time.Minute, "a write hangs before any sync")
		s.syncer.finishWrite(id)
	})
}
