package shard

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// A partitioned replica has uncommitted entries and then receives a snapshot with a later index. The entries must be
// deleted: the log would have a gap after them, and the replica could send them to others when it leads.
func TestLogOlderThanInstalledSnapshotIsDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		old := c.leader(c.replicas...)
		if _, _, err := old.add(frame(4, 1, 1)); err != nil {
			t.Fatal(err)
		}

		old.link.setCut(true)
		for range 50 {
			e := fsm.Entry{Kind: fsm.NoopEntry}
			old.Group.raft().Apply(e.Append(nil), 0)
		}

		successor := c.leader(c.others(old)...)
		lastUncommitted, err := old.log.LastIndex()
		if err != nil || lastUncommitted < 40 {
			t.Fatalf("the log of the old leader ends at %d, %v", lastUncommitted, err)
		}

		var last raft.ApplyFuture
		for range 9000 {
			e := fsm.Entry{Kind: fsm.NoopEntry}
			last = successor.Group.raft().Apply(e.Append(nil), 0)
		}

		if err := last.Error(); err != nil {
			t.Fatal(err)
		}
		if err := successor.Group.raft().Snapshot().Error(); err != nil {
			t.Fatal(err)
		}

		old.link.setCut(false)
		c.eventually("the old leader has the state", func() bool { return old.Applied().Index >= successor.Applied().Index })

		var entry raft.Log
		if err := old.log.GetLog(lastUncommitted, &entry); !errors.Is(err, raft.ErrLogNotFound) {
			t.Errorf("the old leader still has an entry at %d, of term %d, %v", lastUncommitted, entry.Term, err)
		}
		if old.attached.Load() != 1 {
			t.Error("the Raft instance was replaced without need")
		}
		if n, _, err := successor.add(frame(4, 2, 1)); err != nil || n != 2 {
			t.Errorf("after another write the sum is %d, %v, want 2", n, err)
		}
	})
}

// After installing a snapshot has triggered a Raft restart request, entries can still be stored, acknowledged and applied. The log then
// matches the state again, so the restart must keep it, and must not lose changes that are only in memory.
func TestARestartKeepsALogThatMatchesTheState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		defer func() { c.stop() }()

		r := c.leader(c.replicas...)
		for seq := range uint64(10) {
			if _, _, err := r.add(frame(1, seq+1, 1)); err != nil {
				t.Fatal(err)
			}
		}

		r.requestRestart("for the test")
		c.eventually("a restart", func() bool { return r.attached.Load() == 2 })
		c.powerCut(1)
		if n, err := c.leader(c.replicas...).read(); err != nil || n != 10 {
			t.Errorf("after the restart and a power cut the sum is %d, %v; 10 was acknowledged", n, err)
		}
	})
}

// The log ends before the last applied entry if the process crashes right after it has installed a snapshot.
func TestOpenDeletesLogThatEndsBeforeAppliedIndex(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		defer func() { c.stop() }()

		r := c.leader(c.replicas...)
		for seq := range uint64(10) {
			if _, _, err := r.add(frame(1, seq+1, 1)); err != nil {
				t.Fatal(err)
			}
		}

		c.stop()
		logs, err := raftlog.Open(raftlog.Options{FS: r.fs, Dir: "raft", OnFatal: func(err error) { t.Error(err) }})
		if err != nil {
			t.Fatal(err)
		}

		l, err := logs.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		last, err := l.LastIndex()
		if err := errors.Join(err, l.DeleteRange(last-5, last), l.Close(), logs.Close()); err != nil {
			t.Fatal(err)
		}

		r.start()
		if n, _, err := c.leader(r).add(frame(1, 11, 1)); err != nil || n != 11 {
			t.Errorf("after the start a write returned %d, %v, want 11", n, err)
		}
	})
}

// If entries are missing after the applied index, the replica can never continue. checkLog must return an error, because
// hashicorp/raft would panic on the gap.
func TestCheckLogRejectsGapAfterAppliedIndex(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		r := c.leader(c.replicas...)
		if _, _, err := r.add(frame(1, 1, 1)); err != nil {
			t.Fatal(err)
		}

		c.stop()
		logs, err := raftlog.Open(raftlog.Options{FS: r.fs, Dir: "raft", OnFatal: func(err error) { t.Error(err) }})
		if err != nil {
			t.Fatal(err)
		}
		defer logs.Close()

		l, err := logs.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		last, err := l.LastIndex()
		if err != nil {
			t.Fatal(err)
		}

		if err := l.StoreLog(&raft.Log{Index: last + 3, Term: 9, Type: raft.LogNoop}); err != nil {
			t.Fatal(err)
		}

		g := &Group{cfg: r.Group.cfg, machine: r.Group.machine, log: r.Group.log}
		g.cfg.Log = l
		if err := g.checkLog(); err == nil || !strings.Contains(err.Error(), fmt.Sprintf("entry %d is missing", last+1)) {
			t.Errorf("checkLog returned %v, want the number of the missing entry", err)
		}
	})
}

func TestAReplicaStopsInsteadOfDeletingEntriesThatItHasApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()[0])
		defer c.stop()

		var reason error
		c.fatal = func(_ *replica, err error) { reason = err }

		r := c.leader(c.replicas...)
		if _, _, err := r.add(frame(4, 1, 1)); err != nil {
			t.Fatal(err)
		}

		applied := r.Applied().Index
		if err := (guardedLog{r.log, r.Group}).DeleteRange(applied, applied); !errors.Is(err, ErrOverwritten) || !errors.Is(reason, ErrOverwritten) {
			t.Errorf("got %v and the fatal error %v, want ErrOverwritten", err, reason)
		}

		if err := r.log.GetLog(applied, new(raft.Log)); err != nil {
			t.Errorf("the entry is gone: %v", err)
		}
	})
}
