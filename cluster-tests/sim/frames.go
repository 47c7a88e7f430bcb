package sim

import (
	"sync/atomic"
	"time"
)

// MessageFaults configures faults for the Raft messages of all nodes. These faults are injected above the simulated
// network, whose connections deliver bytes in order and so cannot drop, duplicate or reorder a single message.
type MessageFaults struct {
	// Loss, Duplicate and Delay are the percentages of messages that are dropped, duplicated, and delayed by up to MaxDelay.
	Loss, Duplicate, Delay int
	MaxDelay               time.Duration
}

type messageFaultStats struct{ lost, repeated, late atomic.Uint64 }

// tamper drops, duplicates or delays one Raft message according to the current MessageFaults. It is the Tamper hook of raftnet's Config.
func (c *Cluster) tamper(_ string, send func()) {
	f := c.messageFaults.Load()
	if f == nil {
		send()
		return
	}

	if c.net.Chance(f.Loss) {
		c.messageStats.lost.Add(1)
		return
	}

	if c.net.Chance(f.Duplicate) {
		c.messageStats.repeated.Add(1)
		time.AfterFunc(c.net.RandomDuration(f.MaxDelay), send)
	}

	if c.net.Chance(f.Delay) {
		c.messageStats.late.Add(1)
		time.AfterFunc(c.net.RandomDuration(f.MaxDelay), send)
		return
	}

	send()
}
