package sim

import (
	"sync/atomic"
	"time"
)

// Frames describes what happens to the Raft messages of all nodes. Connections keep their bytes in order, so this is
// the way to lose, repeat and reorder single messages.
type Frames struct {
	// Loss, Repeat and Late are how many percent of the messages are lost, arrive twice, or arrive up to MaxDelay late.
	Loss, Repeat, Late int
	MaxDelay           time.Duration
}

type frameStats struct{ lost, repeated, late atomic.Uint64 }

// tamper implements Tamper of raftnet's Config.
func (c *Cluster) tamper(_ string, send func()) {
	f := c.frames.Load()
	if f == nil {
		send()
		return
	}

	if c.net.Chance(f.Loss) {
		c.frame.lost.Add(1)
		return
	}

	if c.net.Chance(f.Repeat) {
		c.frame.repeated.Add(1)
		time.AfterFunc(c.net.Within(f.MaxDelay), send)
	}

	if c.net.Chance(f.Late) {
		c.frame.late.Add(1)
		time.AfterFunc(c.net.Within(f.MaxDelay), send)
		return
	}

	send()
}
