package frames

import (
	"sync"
	"time"
)

// A shard remembers each frame of commands for about three minutes, even if all its operations are denied. At this rate,
// callers who may only read get less than a third of fsm.MaxClients. They need frames only to report the usage of flags.
const (
	readOnlyInterval = 10 * time.Millisecond
	readOnlyBurst    = 500
)

// readOnlyLimiter limits the frames of commands from callers who may only read. They share one token bucket for each shard.
type readOnlyLimiter struct {
	mu     sync.Mutex
	fullAt map[uint32]time.Time // when each bucket is full again
}

func (r *readOnlyLimiter) allow(shard uint32) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := time.Now()
	owed := max(r.fullAt[shard].Sub(now), 0) + readOnlyInterval
	if owed > readOnlyBurst*readOnlyInterval {
		return false
	}

	r.fullAt[shard] = now.Add(owed)
	return true
}
