package sim

import (
	"context"
	"testing"
	"time"
)

// A leader whose disk hangs still sends heartbeats, so no other node takes over (hashicorp/raft #503). In Holdfast,
// another node leads within 10 s, and the old leader becomes a follower when its disk works again. The disk hangs until
// there is a new leader: if it recovered before, the old one might be elected again.
func TestRaft503ALeaderWhoseDiskHangsIsReplacedWithinTenSeconds(t *testing.T) {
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
