package node

import "time"

// A node stores the verdict about its clock, so that it survives a restart. After all nodes lost power, the first two
// that are back may be a majority of a shard. If their clocks differ, they cannot tell which one is right. The node
// whose clock was wrong before must not lead until a third node is there. If its clock was corrected in the meantime,
// the node finds out as soon as it agrees with another one.

// clockKeeps is how much a verdict may differ from the stored one before it is stored again. It is a small part of
// maxClockOffset, because the node uses the verdict to decide which other nodes are fit to lead.
const clockKeeps = maxClockOffset / 10

// clockKeeper stores each verdict that differs from the stored one. A node whose clock was never wrong stores none. It
// runs in its own goroutine, because the disk may hang. If a write fails, it is only logged, because the next
// comparison leads to another attempt.
func (n *Node) clockKeeper(kept time.Duration) {
	said := false
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.clockNews:
		}
		ahead := n.rightTimeAhead()
		if (ahead-kept).Abs() <= clockKeeps && (ahead == 0) == (kept == 0) {
			continue
		}
		err := n.dir.KeepClock(ahead)
		if err == nil {
			kept = ahead
		} else if !said {
			n.log.Warn("could not store the verdict about this node's clock", "error", err)
		}
		said = err != nil
	}
}

// recallClock restores the verdict that an earlier process of this node stored, and returns it.
func (n *Node) recallClock() (kept time.Duration) {
	ahead, err := n.dir.KeptClock()
	if err != nil { // continue like a node that has never compared clocks
		n.log.Warn("could not read the stored verdict about this node's clock", "error", err)
		return -1 // not a possible verdict, so that the next one replaces it
	}
	n.clockAhead.Store(int64(ahead))
	return ahead
}
