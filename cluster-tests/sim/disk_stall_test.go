package sim

import (
	"context"
	"testing"
	"time"
)

// A leader whose disk hangs still sends heartbeats, so in plain hashicorp/raft no other node takes over (issue #503). In
// Holdfast, another node must lead within 10 s, and the old leader becomes a follower when its disk recovers. The test keeps
// the disk stalled until there is a new leader, because the old leader could otherwise be re-elected.
func TestRaft503LeaderWithStalledDiskIsReplacedWithinTenSeconds(t *testing.T) {
	underLoad(t, func(ctx context.Context, c *Cluster) {
		for _, group := range []uint32{0, 1} {
			old := c.leader(group)
			if old == nil {
				t.Fatalf("group %d has no leader", group)
			}

			release := old.currentDisk().Stall()
			begin := time.Now()
			var next *server
			for time.Since(begin) < 10*time.Second && (next == nil || next == old) {
				time.Sleep(100 * time.Millisecond)
				next = c.leader(group)
			}

			release()
			if next == nil || next == old {
				t.Errorf("group %d has no new leader after 10 s", group)
			} else {
				t.Logf("group %d: a new leader after %v", group, time.Since(begin))
			}

			if err := c.WaitHealthy(ctx); err != nil {
				t.Error(err)
			}
		}
	})
}
