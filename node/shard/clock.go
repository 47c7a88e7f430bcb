package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
)

// maxJump is how far a leader may advance shard time without confirmation from another node. Shard time never goes back, so after
// a leader with a fast clock it stands still until real time catches up. maxJump bounds that pause.
const maxJump = fsm.Time(time.Minute / time.Millisecond)

// clock provides the timestamps of entries. It reads the wall clock at an election and follows the monotonic clock from then
// on, so changing the wall clock does not affect a leader. While the clock is behind shard time, shard time does not advance.
type clock struct {
	wall func() time.Time

	// stampMu is read-locked from the moment an entry is timestamped until Raft has accepted it. start write-locks it, so that
	// no entry with an old timestamp is appended after the clock was reset.
	stampMu sync.RWMutex

	mu       sync.Mutex // guards the fields below
	base     fsm.Time   // the time at the election
	since    time.Time  // the same moment on the monotonic clock; zero before the first election
	heldBack bool       // base is the trusted time, because the wall clock was too far ahead
}

// start resets the clock to the wall clock, or to trusted if the wall clock is more than maxJump ahead of it.
func (c *clock) start(trusted fsm.Time) {
	c.stampMu.Lock()
	defer c.stampMu.Unlock()

	c.mu.Lock()
	defer c.mu.Unlock()

	c.readWallClock()
	c.heldBack = c.base > trusted+maxJump
	if c.heldBack {
		c.base = trusted
	}
}

// readWallClock reads the wall clock. The caller holds mu.
func (c *clock) readWallClock() {
	c.base = fsm.Time(c.wall().UnixMilli())
	c.since = time.Now()
	if inject.On(inject.WrongClock) {
		c.base += 5000
	}
}

// isHeldBack reports whether the last call to start used the trusted time because the wall clock was too far ahead.
func (c *clock) isHeldBack() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.heldBack
}

// now returns the leader's time.
func (c *clock) now() fsm.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.since.IsZero() {
		c.readWallClock()
	}
	return c.base + fsm.Time(time.Since(c.since).Milliseconds())
}

// Now returns the shard time, in Unix milliseconds, at which an entry proposed now would execute.
func (g *Group) Now() fsm.Time { return max(g.leaderTime(), g.machine.Applied().Time) }

// leaderTime returns the timestamp for an entry. Group.clock itself follows the real time, even if a test has skipped some.
func (g *Group) leaderTime() fsm.Time { return g.clock.now() + g.skipped() }

// trustedTime returns the latest time known to have been reached: shard time, or a time that another node confirms. If ask is
// true, it may wait briefly for other nodes.
func (g *Group) trustedTime(ask bool) fsm.Time {
	state := g.machine.Applied().Time
	if g.cfg.ConfirmedTime == nil {
		return fsm.Time(g.cfg.Clock().UnixMilli())
	}

	confirmed, ok := g.cfg.ConfirmedTime(ask)
	switch {
	case ok:
		return max(state-g.skipped(), fsm.Time(confirmed.UnixMilli()))
	case state == 0: // the group is new
		return fsm.Time(g.cfg.Clock().UnixMilli())
	}
	return state - g.skipped()
}

// startClock sets the leader's clock for a new term.
func (g *Group) startClock() {
	wall := fsm.Time(g.cfg.Clock().UnixMilli())
	g.clock.start(g.trustedTime(wall+g.skipped() > g.machine.Applied().Time+maxJump))
	if g.clock.isHeldBack() {
		g.log.Warn("no other node confirms this node's clock, so shard time does not jump forward to it; compare the clocks")
	}
}

// catchUpClock advances a clock that was held back, once another node confirms a later time.
func (g *Group) catchUpClock() {
	if !g.clock.isHeldBack() {
		return
	}
	if trusted := g.trustedTime(false); trusted > g.clock.now()+maxLag {
		g.clock.start(trusted)
	}
}

// errRewinding wraps fsm.ErrClosed, so that clients back off and retry.
var errRewinding = fmt.Errorf("%w while its time is being set back", fsm.ErrClosed)

// ResetTime sets shard time to this leader's wall clock, forward or backward. Setting it back (a rewind) continues in the
// background after ResetTime has returned, even if the leader changes.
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
	return fromRaft(in.wait(ctx, g.appendEntry(&fsm.Entry{Kind: fsm.StartRewind}, smallEntryBytes)))
}

// skipped returns how much time a test has skipped.
func (g *Group) skipped() fsm.Time { return fsm.Time(g.cfg.SkipClock.Offset().Milliseconds()) }

// outlastSkips moves the deadlines of frames beyond any time that a test can skip to, unless they have passed in real time. A skip then
// neither expires a frame in flight, nor the client record that deduplicates its retry.
func (g *Group) outlastSkips(frames []fsm.Frame) {
	now := g.clock.now()
	for i := range frames {
		if frames[i].Deadline >= now {
			frames[i].Deadline += fsm.Time(timeskip.MaxOffset.Milliseconds())
		}
	}
}

// ExpireDue brings shard time up to date and deletes all expired rows now, instead of at the next sweep. It fails with fsm.ErrNotLeader
// if this replica is not the leader, or stops being it.
func (g *Group) ExpireDue(ctx context.Context) error {
	if !g.IsLeader() {
		return fsm.ErrNotLeader
	}
	if err := g.awaitNoop(ctx); err != nil {
		return err
	}

	for g.sweepDue() && ctx.Err() == nil {
		if err := g.appendEntry(&fsm.Entry{Kind: fsm.Sweep}, smallEntryBytes).Error(); err != nil {
			return fromRaft(err)
		}
	}
	return ctx.Err()
}
