package frames

import (
	"sync"
	"time"
)

// A shard remembers each frame of commands for about three minutes, even if all its operations are denied. At this rate,
// callers who may only read get less than a third of fsm.MaxClients. They need frames only to report the usage of flags.
const (
	readerInterval = 10 * time.Millisecond
	readerBurst    = 500
)

// readers limits the frames of commands from callers who may only read. They share one token bucket for each shard.
type readers struct {
	mu   sync.Mutex
	full map[uint32]time.Time // when each bucket is full again
}

func (r *readers) allow(shard uint32) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := time.Now()
	owed := max(r.full[shard].Sub(now), 0) + readerInterval
	if owed > readerBurst*readerInterval {
		return false
	}

	r.full[shard] = now.Add(owed)
	return true
}
