package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// stopInRealTime stops the cluster of a test that does not run in a synctest bubble.
func (c *cluster) stopInRealTime() {
	for _, r := range c.replicas {
		r.stop()
	}
}

// This is how hashicorp/raft #696 happens: the target of a transfer is slow, the transfer times out, a second one hangs because of a
// goroutine that the first one left behind, and then the leader loses its term. When it leads again, it rejects all entries, unless the
// first transfer was cleaned up in time. Group never transfers to a replica twice in a term, so the test calls the library directly. It
// does not run in a bubble, because the library leaves two goroutines behind.
func TestALeaderThatRejectsAllEntriesIsReplaced(t *testing.T) {
	for range 10 {
		if rejectingLeader(t) {
			return
		}
	}
	t.Error("the leader never rejected an entry, so this test no longer proves anything")
}

// rejectingLeader tries once to produce a leader that rejects entries, and checks that it is replaced and accepts a
// write. It returns false if the leader accepted entries in its next term, or was never elected again.
func rejectingLeader(t *testing.T) (rejected bool) {
	fast := Timing{Heartbeat: 100 * time.Millisecond, Commit: 20 * time.Millisecond}
	c := newCluster(t, fast, fast, fast)
	defer c.stopInRealTime()

	old := c.leader(c.replicas...)
	slow, other := c.others(old)[0], c.others(old)[1]
	if _, _, err := old.add(frame(1, 1, 1)); err != nil {
		t.Fatal(err)
	}

	late := make(chan struct{})
	old.link.mu.Lock()
	old.link.late = map[raft.ServerID]chan struct{}{slow.id: late}
	old.link.mu.Unlock()

	if _, _, err := old.add(frame(1, 2, 1)); err != nil {
		t.Fatal(err)
	}

	r := old.Group.raft()
	for range 2 {
		err := r.LeadershipTransferToServer(slow.id, raft.ServerAddress(slow.id)).Error()
		if err == nil || errors.Is(err, raft.ErrLeadershipTransferInProgress) {
			t.Fatalf("the transfer did not time out: %v", err)
		}
		time.Sleep(20 * time.Millisecond) // the error comes a little before the transfer ends
	}

	old.link.setCut(true)
	c.leader(slow, other)
	c.eventually("the old leader has lost its term", func() bool { return r.State() != raft.Leader })
	close(late) // the append arrives in a newer term, which ends the goroutine that would have cleaned up
	time.Sleep(50 * time.Millisecond)
	old.link.setCut(false)

	before := old.attached.Load()
	c.eventually("the old leader accepts an entry, possibly after its replacement, or does not lead again", func() bool {
		l := c.leader(c.replicas...)
		if rejected = old.attached.Load() > before; l != old && !rejected {
			return l.TransferLeadership(t.Context(), string(old.id)) != nil // the old leader will not lead again
		}
		n, _, err := l.add(frame(1, 3, 1))
		return err == nil && n == 3
	})

	return rejected
}

func TestLeadershipTransferIsTriedOncePerReplicaAndTerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		l := c.leader(c.replicas...)
		partitioned := c.others(l)[0]
		partitioned.link.setCut(true)
		if err := l.TransferLeadership(t.Context(), string(partitioned.id)); err == nil || errors.Is(err, ErrTransferAttempted) {
			t.Fatalf("a replica that is cut off took leadership: %v", err)
		}

		partitioned.link.setCut(false)
		if !l.TransferAttempted(string(partitioned.id)) {
			t.Error("the attempt was forgotten")
		}

		if err := l.TransferLeadership(t.Context(), string(partitioned.id)); !errors.Is(err, ErrTransferAttempted) {
			t.Errorf("the second attempt: %v", err)
		}

		l.TransferToBestVoter(t.Context())
		c.eventually("the third replica leads", func() bool { return c.others(l)[1].IsLeader() })
		if _, _, err := c.others(l)[1].add(frame(1, 1, 1)); err != nil {
			t.Error(err)
		}
	})
}

// A leader that must give up leadership finds a successor even if a transfer to each voter has already failed.
func TestNewTermResetsLeadershipTransferAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		l := c.leader(c.replicas...)
		for _, partitioned := range c.others(l) {
			partitioned.link.setCut(true)
			if err := l.TransferLeadership(t.Context(), string(partitioned.id)); err == nil {
				t.Fatal("a replica that is cut off took leadership")
			}
			partitioned.link.setCut(false)
			c.eventually("the leader accepts entries again", func() bool { _, _, err := l.add(frame(1, 1, 1)); return err == nil })
		}

		if !l.IsLeader() {
			t.Fatal("the term ended during the failed leadership transfers")
		}
		if !l.TransferToBestVoter(t.Context()) {
			t.Error("TransferToBestVoter does not report that the voters were already tried in this term")
		}

		l.ForceElection("test")
		c.eventually("another replica leads", func() bool {
			l.TransferToBestVoter(t.Context())
			next := c.leader(c.replicas...)
			return next != l
		})
	})
}
