package shard

import (
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// A leader stalls if its process is suspended, as by SIGSTOP or a paused virtual machine, or if its disk hangs. If no other replica
// takes over, there is no new term, but clients have still seen an outage. The leader therefore repeats its TermStart entry before
// any other entry, so that leases are extended as after an election; see fsm.Outage.
//
// A gap in the log does not reveal a stall, because an idle shard has gaps too. A watchdog timer does, by firing late.
const (
	watchdogEvery = 500 * time.Millisecond
	// minStall is how late the watchdog must be.
	minStall = time.Second
)

// watchdog records when the replica was last known to be responsive.
type watchdog struct {
	mu      sync.Mutex // held until Raft has accepted the entry that records a stall, so that no other entry overtakes it
	resetAt time.Time
}

// watchdogLoop resets the watchdog until the group closes.
func (g *Group) watchdogLoop() {
	tick := time.NewTimer(sleep.UntilTick(watchdogEvery))
	defer tick.Stop()

	for {
		select {
		case <-g.ctx.Done():
			return
		case <-tick.C:
			tick.Reset(sleep.UntilTick(watchdogEvery))
		}

		if g.cfg.DiskStalled != nil && g.cfg.DiskStalled() {
			continue
		}

		g.clock.stampMu.RLock()
		g.recordStall(true)
		g.clock.stampMu.RUnlock()
	}
}

// recordStall proposes a TermStart entry if this replica leads and the watchdog is late. It resets the watchdog if that was late, or
// if reset is true. The caller must hold a read lock on clock.stampMu.
func (g *Group) recordStall(reset bool) {
	g.watchdog.mu.Lock()
	defer g.watchdog.mu.Unlock()

	now := time.Now()
	stalled := now.Sub(g.watchdog.resetAt) >= watchdogEvery+minStall
	if stalled || reset {
		g.watchdog.resetAt = now
	}
	if !stalled || !g.IsLeader() || !g.recordsOutages() {
		return
	}

	// The result is not needed. If the entry is lost with the leadership, the next term records the outage.
	e := fsm.Entry{Kind: fsm.TermStart, Time: g.leaderTime(), Level: min(g.cfg.Level(), fsm.Level)}
	g.raft().Apply(e.Append(nil), enqueueTimeout)
}
