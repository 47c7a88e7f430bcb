package shard

import (
	"errors"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// sweepEvery is how often a leader checks for expired rows.
const sweepEvery = 500 * time.Millisecond

const (
	// sweepPauseFactor is the ratio of the pause after a Sweep entry to the entry's latency, at the start of a burst on a busy shard.
	sweepPauseFactor = 6
	// minBurstLag is the lag, in milliseconds, from which the expired rows count as a burst.
	minBurstLag = 1000
	// maxSweepLag is how overdue expired rows may be, in milliseconds, before their deletion (sweeping) stops yielding to commands.
	// It must stay short, because sweeps also emit expiry events and advance queue jobs.
	maxSweepLag = 120_000
)

// supervise runs until the group closes. It starts each term that this replica wins, deletes expired rows, and restarts the
// Raft instance when necessary. No other goroutine replaces the instance.
func (g *Group) supervise() {
	var burst expiryBurst
	tick := time.NewTimer(sleep.UntilTick(sweepEvery))
	defer tick.Stop()

	for {
		select {
		case <-g.ctx.Done():
			return
		case reason := <-g.restartCh:
			g.setServingTerm(0)
			g.restart(reason, func() {})
		case state := <-g.installCh:
			g.installFetched(state)
		case <-g.wakeCh:
			g.reconcileLeadership()
		case <-tick.C:
			tick.Reset(sleep.UntilTick(sweepEvery))
			g.reconcileLeadership()
			g.restartIfTransferStuck()
			g.sweepExpired(&burst)
		}
	}
}

// sweepExpired deletes expired rows while this replica leads, and stops after about sweepEvery has elapsed.
func (g *Group) sweepExpired(burst *expiryBurst) {
	deadline := time.Now().Add(sweepEvery)
	commands := g.stats.commands.Load()
	for g.IsLeader() && time.Now().Before(deadline) {
		begin := time.Now()
		more := g.sweep()

		now := g.Now()
		lag := g.sweepLag(now)
		inBurst := burst.observe(now, lag)
		if !more {
			return
		}

		before := commands
		commands = g.stats.commands.Load()
		if !g.Applied().Rewinding() { // commands wait until shard time has been set back
			sleep.ClosedWithin(sweepPause(time.Since(begin), inBurst && commands > before, lag), g.ctx.Done())
		}
	}
}

// requestRestart asks supervise to restart the Raft instance. It does not block.
func (g *Group) requestRestart(reason string) {
	select {
	case g.restartCh <- reason:
	default:
	}
}

// reconcileLeadership brings the serving term in line with Raft's state: it starts a term that this replica has won, and stops
// serving one that it has lost.
func (g *Group) reconcileLeadership() {
	if fault := g.Halted(); fault != nil {
		g.handleHalt(fault)
		return
	}

	r := g.raft()
	term := r.CurrentTerm()

	if r.State() != raft.Leader {
		g.current.Load().stuckSince.Store(nil) // do not carry a suspected stuck transfer over to a later term
		g.setServingTerm(0)
		return
	}

	// If this replica already serves the term, check that it is still healthy enough to lead.
	clockWrong := g.clockWrong()
	if g.servingTerm.Load() == term {
		if clockWrong || g.diskFull() {
			g.TransferToBestVoter(g.ctx)
		}
		g.catchUpClock()
		return
	}

	if clockWrong && g.declineLeadership(term) {
		return
	}
	g.startTerm(term)
}

func (g *Group) clockWrong() bool { return g.cfg.ClockSkewed != nil && g.cfg.ClockSkewed() }
func (g *Group) diskFull() bool   { return g.cfg.DiskFull != nil && g.cfg.DiskFull() }

// startTerm commits a TermStart entry and then starts serving. Once that entry is applied, the state includes everything
// that earlier leaders committed, which reads rely on. After a failure, the next reconcileLeadership tries again.
func (g *Group) startTerm(term uint64) {
	g.startClock()
	err := g.appendEntry(&fsm.Entry{Kind: fsm.TermStart}, smallEntryBytes).Error()
	switch {
	case g.HasHalted(): // halted at an earlier entry, so TermStart was not applied
	case err == nil:
		g.setServingTerm(term)
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrRaftShutdown):
	case errors.Is(err, raft.ErrLeadershipTransferInProgress): // either another replica takes over, or restartIfTransferStuck restarts Raft
	default:
		g.log.Warn("could not begin the term", "term", term, "error", err)
	}
}

// declineLeadership tries to hand over leadership instead of starting the term, because this node's clock is wrong. It returns
// false if this replica must lead anyway: there is no other voter, or the search has taken so long that a leader with a wrong
// clock is better than none.
func (g *Group) declineLeadership(term uint64) bool {
	if len(g.Voters()) < 2 {
		return false
	}

	if g.declined.term != term {
		g.declined.term = term
		g.declined.since = time.Now()
		g.log.Warn("elected, but this node's clock is wrong: looking for another leader", "term", term)
	}

	if time.Since(g.declined.since) > declineHeartbeats*g.cfg.Timing.Heartbeat {
		g.log.Error("leading with a wrong clock, because no other replica can lead: correct the clock", "term", term)
		return false
	}

	g.TransferToBestVoter(g.ctx)
	return true
}

// declineHeartbeats is how many heartbeat timeouts a replica spends looking for a leader with a correct clock.
const declineHeartbeats = 10

// setServingTerm records the term in which this replica serves as leader, or 0 for none, and reports a change to the node.
func (g *Group) setServingTerm(term uint64) {
	old := g.servingTerm.Swap(term)
	if old == term {
		return
	}
	if term != 0 {
		g.log.Info("leading", "term", term)
	}
	if g.cfg.OnLeadershipChange != nil {
		g.cfg.OnLeadershipChange(term != 0, max(term, old))
	}
}

// stuckHeartbeats is how many heartbeat timeouts a transfer may take. Raft gives up after two.
const stuckHeartbeats = 5

// restartIfTransferStuck restarts a Raft instance that leads but rejects all entries because a leadership transfer never finished,
// possibly in an earlier term (hashicorp/raft #696).
func (g *Group) restartIfTransferStuck() {
	in := g.current.Load()
	if in.stuckSince.Load() == nil || in.raft.State() != raft.Leader {
		return
	}

	// Propose a no-op entry as a probe: if Raft accepts it, stuckSince is cleared. A replica that does not serve the term yet needs
	// no probe, because reconcileLeadership has just proposed a TermStart entry.
	if g.IsLeader() {
		_ = g.appendEntry(&fsm.Entry{Kind: fsm.NoopEntry}, smallEntryBytes).Error()
	}

	if since := in.stuckSince.Load(); since != nil && time.Since(*since) > stuckHeartbeats*g.cfg.Timing.Heartbeat {
		g.setServingTerm(0)
		g.restart("a leadership transfer did not end", func() {})
	}
}

// sweep proposes one Sweep entry if rows have expired, and reports whether more remain. Each entry deletes a limited number of
// rows, so that commands can run in between.
func (g *Group) sweep() (more bool) {
	if !g.sweepDue() {
		return false
	}
	err := g.appendEntry(&fsm.Entry{Kind: fsm.Sweep}, smallEntryBytes).Error()
	return err == nil && g.sweepDue()
}

// expiryBurst tells a burst of expired rows from a steady stream. A burst ends by itself, so it can be swept slowly. Slowing down the
// sweep of a stream would cause a permanent lag, and jobs whose every step is a row in the expiry index would take one step per lag.
type expiryBurst struct {
	end fsm.Time // the shard time at which the sweep fell behind; 0 while it is on time
}

// observe reports whether the oldest expired row, which is overdue by lag, had already expired when the sweep fell behind.
func (b *expiryBurst) observe(now, lag fsm.Time) (inBurst bool) {
	if lag < minBurstLag {
		b.end = 0
		return false
	}

	if b.end == 0 {
		b.end = now
	}
	return now-lag <= b.end
}

// sweepPause returns the pause after a Sweep entry, when the oldest expired row is overdue by lag. isLong is for a burst on a shard that
// also receives commands.
//
// Sweep entries wait for the same CPUs, disks and network as commands, so their latency rises with that of the commands, and sweeps
// slow down. The pauses shrink steadily as a sweep falls behind.
func sweepPause(latency time.Duration, isLong bool, lag fsm.Time) time.Duration {
	pause := latency
	if isLong {
		pause *= sweepPauseFactor
	}
	return min(pause, sweepEvery/10) * time.Duration(max(maxSweepLag-lag, 0)) / maxSweepLag
}

// sweepLag returns by how much the oldest expired row is overdue at the given shard time, or 0 if none has expired.
func (g *Group) sweepLag(now fsm.Time) fsm.Time {
	next := g.machine.NextExpiry()
	if next == 0 {
		return 0
	}
	return max(now-next, 0)
}

func (g *Group) sweepDue() bool {
	at := g.machine.NextExpiry()
	return at != 0 && at <= g.Now()
}

// IsLeader reports whether this replica serves as leader: it has won the current term, has applied the term's first entry and
// has not halted. A deposed leader may not know it yet, so IsLeader alone does not make a read linearizable.
func (g *Group) IsLeader() bool {
	_, ok := g.leading(g.raft())
	return ok
}

// Leader returns the leader's replica ID, or "" if it is unknown, and the current term.
func (g *Group) Leader() (replicaID string, term uint64) {
	r := g.raft()
	_, id := r.LeaderWithID()
	return string(id), r.CurrentTerm()
}

// LastContact returns when this replica last heard from a leader or stopped being one, or the zero time.
func (g *Group) LastContact() time.Time { return g.raft().LastContact() }

// Status describes a replica at one moment. Nodes exchange it as JSON.
type Status struct {
	Group     uint32
	ReplicaID string
	Members   []nodestatus.Member // the Raft configuration, as this replica knows it
	State     string              // leader, follower, candidate or shutdown
	Leader    string
	Term      uint64
	Commit    uint64   // commit index
	Applied   uint64   // applied index
	Last      uint64   // index of the last entry in the log
	Queued    int      // operations waiting to be proposed
	Entries   uint64   // Commands entries proposed since the replica was opened
	Frames    uint64   // frames in those entries
	Commands  uint64   // commands in those frames
	Time      fsm.Time // shard time
	// Starting is true if the replica has won an election but does not serve yet. Its state may lack committed entries.
	Starting bool `json:",omitempty"`
	// Ahead is how far the leader's time is ahead of its wall clock. It is 0 on other replicas, and while Starting is true.
	Ahead     time.Duration `json:",omitempty"`
	Rewinding bool          `json:",omitempty"`
	SizeBytes uint64
	Sum       fsm.StateHash // the most recent hash of the state
	Halted    *fsm.Fault    `json:",omitempty"`
	Diverged  uint64        // how often any replica of the group was found to have diverged

	Caches []fsm.CacheUsage `json:"-"` // not sent to other nodes
	Busy   time.Duration    `json:"-"` // see Group.BusyTime
	// SweepLag is how long the oldest expired row has been waiting for its deletion, in shard time.
	SweepLag time.Duration `json:"-"`
	// First is the index of the oldest entry in the log. For Reads and Writes, see storage.Shard.OpCounts.
	First, Reads, Writes uint64 `json:"-"`
}

// Status returns the current status of the replica.
func (g *Group) Status() Status {
	r := g.raft()
	a := g.machine.Applied()
	leader, term := g.Leader()
	size, err := g.cfg.State.Size()
	if err != nil {
		g.log.Warn("could not estimate the size", "error", err)
	}

	queued := g.queue.queuedOps()
	entries, frames, commands := g.stats.totals()
	first, _ := g.cfg.Log.FirstIndex() // 0 if it is unknown
	reads, writes := g.cfg.State.OpCounts()

	state := r.State()
	serving := g.IsLeader()
	var ahead time.Duration
	if serving {
		ahead = time.UnixMilli(int64(g.Now() - g.skipped())).Sub(g.cfg.Clock())
	}

	return Status{
		Group: g.cfg.Group, ReplicaID: g.cfg.ReplicaID, Members: g.Members(), State: stateNames[state], Leader: leader, Term: term,
		Starting: state == raft.Leader && !serving,
		Commit:   r.CommitIndex(), Applied: a.Index, Last: r.LastIndex(), Queued: queued, Time: a.Time, Ahead: ahead, Rewinding: a.Rewinding(), SizeBytes: size,
		Entries: entries, Frames: frames, Commands: commands,
		Sum: g.StateHash(), Diverged: g.checksummer.diverged.Load(), Caches: g.machine.CacheUsage(), Busy: g.BusyTime(), Halted: g.Halted(),
		First: first, Reads: reads, Writes: writes, SweepLag: time.Duration(g.sweepLag(a.Time)) * time.Millisecond,
	}
}

var stateNames = map[raft.RaftState]string{
	raft.Leader: "leader", raft.Follower: "follower", raft.Candidate: "candidate", raft.Shutdown: "shutdown",
}
