package holdfasttest

import "time"

// Skip moves the cluster's time as Advance does, but returns before the Raft groups have committed the new time.
func (c *Cluster) Skip(d time.Duration) { c.clock.Skip(d) }
