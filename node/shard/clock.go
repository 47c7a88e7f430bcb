package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// maxJump is how far a leader may move shard time forward without the agreement of another node. If its clock was wrong,
// shard time stands still for at most that long.
const maxJump = fsm.Time(time.Minute / time.Millisecond)

// clock provides the time of entries. After an election it follows the monotonic clock, so setting the wall clock does
// not affect a leader. It may be behind shard time, which does not go back with it.
type clock struct {
	wall func() time.Time

	// stamping is locked for reading from the moment an entry gets its time until Raft has the entry.
	stamping sync.RWMutex

	mu    sync.Mutex
	base  fsm.Time  // the time at the election
	since time.Time // the same moment on the monotonic clock; zero before the first election
	held  bool      // base is not the wall clock, because that was too far ahead
}

// start begins with the wall clock. If that is more than maxJump ahead of the trusted time, it begins with the trusted
// time instead. Entries that Raft gets afterwards have the new time.
func (c *clock) start(trusted fsm.Time) {
	c.stamping.Lock()
	defer c.stamping.Unlock()

	c.mu.Lock()
	defer c.mu.Unlock()

	c.set()
	if c.held = c.base > trusted+maxJump; c.held {
		c.base = trusted
	}
}

func (c *clock) set() {
	c.base, c.since = fsm.Time(c.wall().UnixMilli()), time.Now()
	if inject.On(inject.WrongClock) {
		c.base += 5000
	}
}

// isHeld reports whether the last start did not trust the wall clock.
func (c *clock) isHeld() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.held
}

// now returns the leader's time.
func (c *clock) now() fsm.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.since.IsZero() {
		c.set()
	}
	return c.base + fsm.Time(time.Since(c.since).Milliseconds())
}

// Now returns the leader's time, which new entries get.
func (g *Group) Now() fsm.Time { return max(g.clock.now(), g.machine.Applied().Time) }

// trustedTime returns the latest time that shard time has reached, or that another node agrees with. If ask is set, it may
// wait a moment for other nodes.
func (g *Group) trustedTime(ask bool) fsm.Time {
	state := g.machine.Applied().Time
	if g.cfg.Vouched == nil {
		return fsm.Time(g.cfg.Clock().UnixMilli())
	}

	vouched, ok := g.cfg.Vouched(ask)
	switch {
	case ok:
		return max(state, fsm.Time(vouched.UnixMilli()))
	case state == 0: // the group is new
		return fsm.Time(g.cfg.Clock().UnixMilli())
	}
	return state
}

// startClock sets the leader's clock for a new term.
func (g *Group) startClock() {
	wall := fsm.Time(g.cfg.Clock().UnixMilli())
	g.clock.start(g.trustedTime(wall > g.machine.Applied().Time+maxJump))
	if g.clock.isHeld() {
		g.log.Warn("no other node agrees that it is as late as this node's clock says: shard time does not jump to it; compare the clocks")
	}
}

// catchUpClock lets a clock that was held back follow when other nodes agree with a later time.
func (g *Group) catchUpClock() {
	if !g.clock.isHeld() {
		return
	}
	if trusted := g.trustedTime(false); trusted > g.clock.now()+maxLag {
		g.clock.start(trusted)
	}
}

// errRewinding makes callers wait and try again.
var errRewinding = fmt.Errorf("%w while its time is being set back", fsm.ErrClosed)

// ResetTime sets shard time to this leader's wall clock, in either direction. A rewind goes on after it has returned, also
// under another leader.
func (g *Group) ResetTime(ctx context.Context) error {
	switch {
	case !g.IsLeader():
		return fsm.ErrNotLeader
	case g.cfg.Level() < fsm.HealthLevel:
		return fsm.ErrTooNew
	case g.machine.restoring():
		return errors.New("a restore is unfinished")
	}

	g.clock.start(fsm.Time(g.cfg.Clock().UnixMilli()))
	in := g.current.Load()
	if !in.acquire() {
		return fsm.ErrNotLeader
	}
	return fromRaft(in.wait(ctx, g.append(&fsm.Entry{Kind: fsm.SetBack}, 16)))
}
