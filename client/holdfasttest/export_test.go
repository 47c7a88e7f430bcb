package holdfasttest

import "time"

// BeginSkip moves the cluster's time as Advance does, so that a test can act before the Raft groups have committed the new time.
func (c *Cluster) BeginSkip(d time.Duration) (done func()) { return c.clock.Skip(d) }
