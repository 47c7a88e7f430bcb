package node

import (
	"bytes"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/recovery"
)

const shortLog, longLog = 4, 4096

// split splits the given shards in turn, and increments every counter after each split.
func (c *virtualCluster) split(shards ...uint32) {
	c.t.Helper()
	for _, id := range shards {
		_, err := c.running()[0].Split(c.ctx, id, "test")
		c.must(err)
		c.incrementAll()
	}
}

// beginSplit starts a split of shard 1 and does not wait for it.
func (c *virtualCluster) beginSplit(via *machine) {
	n := via.Node
	c.closing.Go(func() { _, _ = n.Split(c.ctx, 1, "test") }) // the node may crash
}

func (c *virtualCluster) awaitShards(want int) {
	c.t.Helper()
	for _, m := range c.running() {
		eventually(c.t, fmt.Sprint(want, " shards"), func() bool { return len(m.topology.recorded().Shards) == want })
	}
}

// truncateLogs writes and waits until replicas configured with shortLog have truncated all earlier entries.
func (c *virtualCluster) truncateLogs() {
	for range 4 {
		c.incrementAll()
		time.Sleep(time.Second) // an append that waits for a crashed follower must not have all entries
	}
	time.Sleep(45 * time.Second)
}

func (c *virtualCluster) replace(lostID string) {
	c.t.Helper()
	c.add()
	eventually(c.t, "the removal", func() bool { return c.running()[0].SetNode(c.ctx, lostID, catalog.Removed, true, "test") == nil })
}

type step func(group uint32, l *raft.Log) bool

func atSplitEntry(group uint32, l *raft.Log) bool { return group == 1 && fsm.IsSplit(l.Data) }

var splitStepMatchers = map[string]step{
	"begin":  func(group uint32, l *raft.Log) bool { return group == 0 && bytes.Contains(l.Data, []byte(`"test"`)) },
	"entry":  atSplitEntry,
	"child":  func(group uint32, _ *raft.Log) bool { return group == 2 },
	"finish": func(group uint32, l *raft.Log) bool { return group == 0 && bytes.Contains(l.Data, []byte(`"Child"`)) },
}

// blockBeforeApply blocks the target machine just before it applies a log entry for which at returns true, until release is called. reached is
// closed once the machine is blocked.
func (c *virtualCluster) blockBeforeApply(target *machine, at step) (reached <-chan struct{}, release func()) {
	hit := make(chan struct{})
	released := make(chan struct{})
	signalReached := sync.OnceFunc(func() { close(hit) })
	c.onCommit.Store(new(func(m *machine, group uint32, l *raft.Log) {
		if m == target && at(group, l) {
			signalReached()
			<-released
		}
	}))
	return hit, func() { close(released) }
}

// crashAt begins a split, and crashes the victims just before the leader applies a log entry for which at returns true.
func (c *virtualCluster) crashAt(leader *machine, at step, victims ...*machine) {
	reached, release := c.blockBeforeApply(leader, at)
	defer release()

	c.beginSplit(leader)
	select {
	case <-reached:
	case <-c.ctx.Done():
		c.t.Fatal("the step was not reached")
	}

	c.crash(victims...)
}

func TestWritesContinueDuringSplit(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		leader, others := c.roles()
		g, _ := leader.Group(1)
		share := g.Status().Caches[0].Share
		var shardsAtGap atomic.Int64
		defer g.Watch(func(uint64, fsm.Time, []fsm.Event) { shardsAtGap.Store(int64(len(leader.Topology().Shards))) })()

		c.onCommit.Store(new(func(m *machine, group uint32, l *raft.Log) {
			if m != leader && atSplitEntry(group, l) {
				time.Sleep(20 * time.Millisecond) // the first requests for votes find no replica
			}
		}))

		c.beginSplit(leader)
		for len(others[0].topology.recorded().Shards) < 2 {
			begin := time.Now()
			if c.increment(others[0], counterKeys-1); time.Since(begin) > 250*time.Millisecond {
				t.Errorf("a write took %v", time.Since(begin))
			}
			time.Sleep(2 * time.Millisecond)
		}

		if got := shardsAtGap.Load(); got != 2 {
			t.Errorf("the watcher saw %d shards at the split, want 2", got)
		}

		eventually(t, "half the memory", func() bool { return g.Status().Caches[0].Share == share/2 })
	})
}

func TestASplitSurvivesCrashesAtEachStep(t *testing.T) {
	for name, at := range splitStepMatchers {
		t.Run(name+"/all restart", func(t *testing.T) {
			inVirtualCluster(t, longLog, func(_ *testing.T, c *virtualCluster) {
				leader, _ := c.roles()
				c.crashAt(leader, at, c.machines...)
				c.start(c.machines...)
				c.awaitShards(2)
			})
		})

		t.Run(name+"/the leader is lost while a follower needs a snapshot", func(t *testing.T) {
			inVirtualCluster(t, shortLog, func(_ *testing.T, c *virtualCluster) {
				leader, others := c.roles()
				lost := leader.ID()
				c.crash(others[0])
				c.truncateLogs()
				c.crashAt(leader, at, leader)
				c.start(others[0])
				c.awaitShards(2)
				c.replace(lost)
			})
		})
	}
}

func TestParentSnapshotWaitsUntilChildIsReplicated(t *testing.T) {
	inVirtualCluster(t, shortLog, func(t *testing.T, c *virtualCluster) {
		leader, others := c.roles()
		late, lost := others[0], others[1].ID()
		c.crash(late)
		c.truncateLogs()
		c.crashAt(leader, atSplitEntry, others[1])
		c.start(late)

		unlock := late.replicas.locks.lock(2) // keeps the child closed
		time.Sleep(30 * time.Second)
		g, _ := late.Group(1)

		skipped := g.Applied().LastSplit.Index > 0
		if unlock(); skipped {
			t.Error("a replica skipped the split while only one node had the child's state")
		}

		c.awaitShards(2)
		c.replace(lost)
	})
}

func TestAFollowerMissesSeveralSplits(t *testing.T) {
	for _, trailing := range []uint64{shortLog, longLog} {
		inVirtualCluster(t, trailing, func(_ *testing.T, c *virtualCluster) {
			_, others := c.roles()
			c.crash(others[0])
			c.truncateLogs()
			c.split(1, 2, 1, 3)
			c.truncateLogs()
			c.start(others[0])
			c.awaitShards(5)
		})
	}
}

func TestALateSplitDoesNotOverwriteTheChild(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		_, others := c.roles()
		_, release := c.blockBeforeApply(others[1], atSplitEntry)
		defer release()
		c.split(1)
		eventually(t, "the child's snapshot", func() bool { g, ok := others[1].Group(2); return ok && g.Applied().Index > 0 })
	})
}

func TestANodeWithAStaleCatalogServesChildren(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		leader, others := c.roles()
		c.must(leader.Transfer(c.ctx, catalogGroup, leader.ID()))
		stale := others[1]
		_, release := c.blockBeforeApply(stale, splitStepMatchers["begin"])
		defer release()

		c.split(1)
		time.Sleep(3 * time.Second)
		c.increment(stale, counterKeys-1)
		if g, ok := stale.Group(2); !ok || g.Applied().Index == 0 || stale.topology.recorded().HasShard(2) {
			t.Error("want a replica of a child that the node's catalog does not have")
		}
	})
}

func TestNewReplicasReplayOldSplits(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		c.split(1, 1, 2)
		c.add()
		c.add()
		old := c.machines[0]
		c.must(old.SetNode(c.ctx, old.ID(), catalog.Draining, false, "test"))
		eventually(t, "the drain", func() bool { return len(old.replicas.all()) == 1 })
	})
}

func TestASplitWaitsForABackupAndFillsEmptyChildren(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		leader, _ := c.roles()
		g, _ := leader.Group(1)
		for i := range 20 {
			_, err := g.Pause()
			if c.must(err); i == 0 {
				c.beginSplit(leader)
			}
			time.Sleep(time.Second / 2)
		}

		for _, m := range c.machines {
			if child, ok := m.Group(2); !ok || child.Status().Term != 0 || child.Applied().Index != 0 {
				t.Errorf("%s: want an empty child that starts no election", m.ip)
			}
		}

		c.awaitShards(2)
	})
}

func TestRecoveryAtEachStepOfASplit(t *testing.T) {
	for name, at := range splitStepMatchers {
		t.Run(name, func(t *testing.T) {
			inVirtualCluster(t, longLog, func(_ *testing.T, c *virtualCluster) {
				leader, _ := c.roles()
				c.crashAt(leader, at, c.machines...)

				for range 2 { // the second time, with finished splits
					c.recoverWith(leader)
					c.split(1, 2)
					c.add()
					c.add()
					c.settle()
				}
			})
		})
	}
}

func (c *virtualCluster) recoverWith(survivor *machine) {
	c.crash(c.running()...)
	cfg := Config{Dir: "data", FS: survivor.disk, Types: counters()}
	report, err := Report(c.ctx, cfg)
	c.must(err)

	plan, err := recovery.NewPlan([]recovery.Report{report})
	c.must(err)
	c.must(Recover(c.ctx, cfg, plan))
	c.start(survivor)
}

func TestRecoveryCompletesSplitsThatOnlyTheCatalogKnows(t *testing.T) {
	inVirtualCluster(t, longLog, func(_ *testing.T, c *virtualCluster) {
		leader, others := c.roles()
		late := others[0]
		g, _ := late.Group(1)
		c.settle()
		c.must(g.Close())

		keepClosed := []func(){late.replicas.locks.lock(2), late.replicas.locks.lock(3)}
		for _, id := range []uint32{1, 2} {
			_, err := leader.Split(c.ctx, id, "test")
			c.must(err)
		}

		c.awaitShards(3)
		c.crash(late)

		for _, unlock := range keepClosed {
			unlock()
		}

		c.recoverWith(late)
		c.awaitShards(3)
		c.add()
		c.add()
	})
}
