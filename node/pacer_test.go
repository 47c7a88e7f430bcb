package node

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

func TestSlowWritePausesBackgroundWorkOnItsLeader(t *testing.T) {
	inVirtualCluster(t, 0, func(t *testing.T, c *virtualCluster) {
		const latency = 30 * time.Millisecond
		leader, _ := c.roles()

		// pauseAfterWork returns how long background work pauses after a step of 10 ms.
		pauseAfterWork := func() time.Duration {
			pause := leader.Pacer().Start()
			time.Sleep(10 * time.Millisecond)

			begin := time.Now()
			pause(nil)
			return time.Since(begin)
		}

		time.Sleep(time.Second)
		if paused := pauseAfterWork(); paused != 0 {
			t.Errorf("on an idle node, background work paused for %v", paused)
		}

		delay := func(*machine, uint32, *raft.Log) { time.Sleep(latency) }
		c.onCommit.Store(&delay)
		c.increment(leader, 0)
		c.onCommit.Store(nil)

		if paused := pauseAfterWork(); paused < latency {
			t.Errorf("after a write that took %v, background work paused for %v", latency, paused)
		}
	})
}
