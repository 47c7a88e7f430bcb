package sim

import (
	"sync/atomic"
	"time"
)

// MessageFaults configures faults for the Raft messages of all nodes. Connections deliver bytes in order, so individual messages
// can only be dropped, duplicated and reordered at this level.
type MessageFaults struct {
	// Loss, Duplicate and Delay are the percentages of messages that are dropped, duplicated, and delayed by up to MaxDelay.
	Loss, Duplicate, Delay int
	MaxDelay               time.Duration
}

type frameStats struct{ lost, repeated, late atomic.Uint64 }

// tamper drops, duplicates or delays one Raft message according to c.frames. It is the Tamper hook of raftnet's Config.
func (c *Cluster) tamper(_ string, send func()) {
	f := c.frames.Load()
	if f == nil {
		send()
		return
	}

	if c.net.Chance(f.Loss) {
		c.frameStats.lost.Add(1)
		return
	}

	if c.net.Chance(f.Duplicate) {
		c.frameStats.repeated.Add(1)
		time.AfterFunc(c.net.RandomDuration(f.MaxDelay), send)
	}

	if c.net.Chance(f.Delay) {
		c.frameStats.late.Add(1)
		time.AfterFunc(c.net.RandomDuration(f.MaxDelay), send)
		return
	}

	send()
}
