package node

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/growth"
)

func TestLargeShardIsAutoSplitOnce(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		t.Cleanup(cancel)
		c.ctx = ctx
		const rowBytes = 3
		n := c.running()[0]
		c.must(n.Configure(ctx, catalog.SetCluster{AutoSplit: catalog.AutoSplit{Bytes: counterKeys * rowBytes}}))
		c.settle()
		for _, m := range c.running() { // flush, because the size on disk includes only SSTables
			g, _ := m.Group(1)
			view, err := g.View()
			c.must(err)
			c.must(view.Close())
			c.must(m.stores.state.Shard(1).Compact(ctx))
		}
		time.Sleep(10 * time.Minute)
		c.awaitShards(2)

		var h growth.History
		after := n.topology.recorded()
		for range 2 {
			h.Observe(&after.Shards[0], time.Hour, 0, nil)
		}
		time.Sleep(time.Second) // wait for the rows to move
		c.must(newAutoSplitter(n.Node).splitIfNeeded(after, &after.Shards[0], &h))
		if got := n.topology.recorded().Shards[0]; got.Epoch != after.Shards[0].Epoch || h.ShouldMeasureSize(after, counterKeys*rowBytes) {
			t.Errorf("got %+v, %+v, want a shard that was measured and not split again", got, h)
		}
	})
}

func TestALeaderSamplesTheSlotsOfCalls(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		eventually(t, "a sample of the hot key", func() bool {
			leader, _ := c.roles()
			g, _ := leader.Group(1)
			g.TakeSamples()
			c.increment(leader, 5)
			return slices.Equal(g.TakeSamples(), []fsm.SlotRange{fsm.OneSlot(slotOfKey(5))})
		})
	})
}

func TestAutoSplitRequiresDiskSpaceOnEveryNode(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		const size = 4 << 30
		for _, m := range c.running() {
			for _, spare := range []uint64{size - 1, size} {
				m.disk.TestingSetDiskUsage(vfs.DiskUsage{TotalBytes: 1 << 40, AvailBytes: diskReserve + spare})
				time.Sleep(10 * time.Second)
				leader, _ := c.roles()
				if got, want := newAutoSplitter(leader.Node).maySplit(&leader.topology.recorded().Shards[0], size), spare == size; got != want {
					t.Errorf("%s has %d spare bytes: got %t, want %t", m.ip, spare, got, want)
				}
			}
		}
	})
}

func TestAFewLargeEntriesGiveEnoughSamples(t *testing.T) {
	inVirtualCluster(t, longLog, func(t *testing.T, c *virtualCluster) {
		const entries, commands = 4, 128
		eventually(t, "several samples of each entry", func() bool {
			leader, _ := c.roles()
			g, _ := leader.Group(1)
			g.TakeSamples()

			for range entries {
				_, err := leader.Do(c.ctx, 1, slices.Repeat(counterCall(opIncrement, 5), commands))
				c.must(err)
				c.counts[5] += commands
			}
			return len(g.TakeSamples()) >= 4*entries
		})
	})
}
