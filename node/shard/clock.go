package shard

import (
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/plant"
)

// clock provides the time of entries. After an election it follows the monotonic clock, so setting the wall clock does
// not affect a leader. It never goes back.
type clock struct {
	wall func() time.Time

	mu    sync.Mutex
	base  fsm.Time  // the wall clock at the election
	since time.Time // the same moment on the monotonic clock; zero before the first election
	last  fsm.Time
}

// start begins a leadership with the current wall clock, or the state's time if that is later.
func (c *clock) start(state fsm.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.set()
	c.last = max(c.last, state)
}

func (c *clock) set() {
	c.base, c.since = fsm.Time(c.wall().UnixMilli()), time.Now()
	if plant.On(plant.WrongClock) {
		c.base += 5000
	}
}

// raise moves the clock forward to the state's time if it is behind.
func (c *clock) raise(state fsm.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = max(c.last, state)
}

// now returns the leader's time.
func (c *clock) now() fsm.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.since.IsZero() {
		c.set()
	}
	c.last = max(c.last, c.base+fsm.Time(time.Since(c.since).Milliseconds()))
	return c.last
}
