package shard

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
)

// The leader promotes a learner, and fails when only that new voter has received the promotion entry. Only the new voter has the newest
// log and can be elected, but the other replica still considers it a learner. That replica is either an old voter, or a new one that does
// not know of its own promotion.
func TestNewVoterIsElectedByPeerUnawareOfItsPromotion(t *testing.T) {
	for name, old := range map[string]bool{"by an old voter": true, "by a voter that does not know of its promotion": false} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, make([]Timing, 1)...)
			defer c.stop()

			leader := c.leader(c.replicas[0])
			behind := c.learner("r2")
			added := c.learner("r3")
			if old {
				c.promote(behind)
			}

			time.Sleep(time.Second)
			late := make(chan struct{})
			defer close(late)

			leader.link.mu.Lock()
			leader.link.late = map[raft.ServerID]chan struct{}{behind.id: late}
			leader.link.mu.Unlock()

			c.promote(added)
			if !old {
				c.promote(behind)
			}

			if _, _, err := leader.add(frame(1, 1, 1)); err != nil {
				t.Fatalf("%s: %v", name, err)
			}

			leader.link.setCut(true)
			successor := c.leader(behind, added)
			if n, _, err := successor.add(frame(1, 2, 1)); err != nil || n != 2 {
				t.Errorf("%s: the next leader's sum is %d, %v", name, n, err)
			}

			leader.link.setCut(false)
		})
	}
}

// learner starts another replica and adds it to the group.
func (c *cluster) learner(id raft.ServerID) *replica {
	c.t.Helper()
	r := &replica{t: c.t, c: c, id: id, fs: vfs.NewCrashableMem()}
	c.replicas = append(c.replicas, r)

	r.start()
	if err := c.replicas[0].AddLearner(c.t.Context(), string(id)); err != nil {
		c.t.Fatal(err)
	}
	return r
}

func (c *cluster) promote(r *replica) {
	c.t.Helper()
	if err := c.replicas[0].Promote(c.t.Context(), string(r.id)); err != nil {
		c.t.Fatal(err)
	}
}

// A leader uses a new configuration before it is committed, and the next leader may never learn of it. A node may therefore delete a
// removed replica's data only once the removal is committed.
func TestConfigCommittedIsFalseUntilChangeCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 3)...)
		defer c.stop()

		leader := c.leader(c.replicas[0])
		if !leader.ConfigCommitted() {
			t.Error("ConfigCommitted is false before the change")
		}

		late := make(chan struct{})
		leader.link.mu.Lock()
		leader.link.late = map[raft.ServerID]chan struct{}{"r2": late, "r3": late}
		leader.link.mu.Unlock()

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		if err := leader.Remove(ctx, "r3"); err == nil {
			t.Fatal("removed without a majority")
		}
		if !leader.IsLeader() || len(leader.Members()) != 2 {
			t.Fatalf("the test needs a leader with an uncommitted configuration: members %v", leader.Members())
		}
		if leader.ConfigCommitted() {
			t.Error("ConfigCommitted is true before the followers have received the change")
		}

		close(late)
		c.eventually("the change is committed", leader.ConfigCommitted)
	})
}
