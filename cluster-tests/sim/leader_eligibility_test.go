package sim

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// The other nodes must not return leadership to the node with the full disk, not even for groups that it would normally
// lead.
func TestNodeWithFullDiskNeverLeads(t *testing.T) {
	testenv.Slow(t)
	underLoad(t, func(ctx context.Context, c *Cluster) {
		time.Sleep(10 * time.Second) // until leadership is balanced
		full := c.leader(1)
		if full == nil {
			t.Fatal("no leader")
		}

		full.currentDisk().Fill(true)
		time.Sleep(5 * time.Second)
		c.neverLeads(t, full)
		expectForwardsCommand(ctx, t, full)

		leader := c.leader(1)
		if leader == nil {
			t.Fatal("no other leader")
		}

		if err := leader.running().Node.Transfer(ctx, 1, full.running().Node.ID()); err == nil {
			t.Error("leadership was transferred to a node with a full disk")
		}

		full.currentDisk().Fill(false)
		time.Sleep(time.Minute)
		if !c.leadsAny(full) {
			t.Error("the node leads nothing after its disk has free space again")
		}
	})
}

// One node starts with its clock an hour off. It must not lead or change shard time, but it must serve its callers.
func TestNodeWithSkewedClockServesButNeverLeads(t *testing.T) {
	testenv.Slow(t)
	for _, skew := range []time.Duration{time.Hour, -time.Hour} {
		t.Run(fmt.Sprint(skew), func(t *testing.T) {
			var skewed *server
			preparedUnderLoad(t, func(c *Cluster) {
				skewed = c.list()[2]
				skewed.skew.Store(int64(skew))
			}, func(ctx context.Context, c *Cluster) {
				c.neverLeads(t, skewed)
				expectForwardsCommand(ctx, t, skewed)

				for group := range c.opts.Shards + 1 {
					g, _ := c.list()[0].running().Node.Group(group)
					if d := fsm.Time(time.Now().UnixMilli()) - g.Applied().Time; d < -500 || d > 60_000 {
						t.Errorf("the time of group %d is %d ms behind", group, d)
					}
				}

				// With only two nodes, a comparison cannot show which clock is wrong. The skewed node must remember
				// across the restart that its own clock is the wrong one.
				for _, s := range c.list() {
					if err := s.stop(); err != nil {
						t.Error(err)
					}
				}

				skewed.start()
				c.list()[0].start()
				c.neverLeads(t, skewed)
				if c.leader(1) != c.list()[0] {
					t.Error("the node with the right clock does not lead")
				}
			})
		})
	}
}
