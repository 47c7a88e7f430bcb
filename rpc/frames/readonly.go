package frames

import (
	"sync"
	"time"
)

// The rate limit for frames of commands from read-only principals. A shard keeps a client window for about three minutes after a frame of
// commands, even if every operation in it was denied. At this rate, read-only principals can fill less than a third of fsm.MaxClients
// at the leader, and another third through all other nodes together.
// The only commands that they legitimately send are reports of feature flag usage.
const (
	readOnlyInterval = 10 * time.Millisecond
	readOnlyBurst    = 500
)

// readOnlyLimiter rate-limits frames of commands from read-only principals, which all share one token bucket per shard.
type readOnlyLimiter struct {
	mu     sync.Mutex
	fullAt map[uint32]time.Time // by shard: when its bucket will be full again
}

// allow takes tokens from the shard's bucket, and reports whether it had enough.
func (l *readOnlyLimiter) allow(shard uint32, tokens int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	now := time.Now()
	owed := max(l.fullAt[shard].Sub(now), 0) + time.Duration(tokens)*readOnlyInterval
	if owed > readOnlyBurst*readOnlyInterval {
		return false
	}

	l.fullAt[shard] = now.Add(owed)
	return true
}
