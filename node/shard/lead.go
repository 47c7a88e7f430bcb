package shard

import (
	"errors"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// sweepEvery is how often a leader checks for expired rows.
const sweepEvery = 500 * time.Millisecond

// sweepBehind is how many milliseconds late the deletion of expired rows may be before sweeps no longer pause for
// commands. Rows that are deleted late only take space on disk.
const sweepBehind = 5000

// watch follows this replica's leadership: it begins each term with a TermStart entry, deletes expired rows, and
// restarts the Raft instance when necessary. It is the only goroutine that replaces the instance.
func (g *Group) watch() {
	tick := time.NewTimer(sleep.UntilTick(sweepEvery))
	defer tick.Stop()

	for {
		select {
		case <-g.ctx.Done():
			return
		case reason := <-g.redo:
			g.follow(0)
			g.restart(reason, func() {})
		case state := <-g.rebuilt:
			g.install(state)
		case <-g.poke:
			g.followState()
		case <-tick.C:
			tick.Reset(sleep.UntilTick(sweepEvery))
			g.followState()
			g.endStuckTransfer()

			for end := time.Now().Add(sweepEvery); g.IsLeader() && time.Now().Before(end); {
				begin := time.Now()
				if !g.sweep() {
					break
				}
				g.yield(time.Since(begin))
			}
		}
	}
}

func (g *Group) askRestart(reason string) {
	select {
	case g.redo <- reason:
	default:
	}
}

// followState acts on differences between Raft's state and the term that this replica serves.
func (g *Group) followState() {
	if fault := g.Halted(); fault != nil {
		g.standAside(fault)
		return
	}

	r := g.raft()
	term := r.CurrentTerm()

	if r.State() != raft.Leader {
		g.current.Load().stuck.Store(nil) // the next term starts without it
		g.follow(0)
		return
	}

	wrong := g.cfg.ClockWrong != nil && g.cfg.ClockWrong()
	if g.ready.Load() == term {
		if wrong || (g.cfg.DiskFull != nil && g.cfg.DiskFull()) {
			g.HandOver(g.ctx)
		}
		g.catchUpClock()
		return
	}

	if wrong && g.refuseToLead(term) {
		return
	}

	g.startClock()
	err := g.append(&fsm.Entry{Kind: fsm.TermStart}, 16).Error()
	switch {
	case g.HasHalted(): // at an earlier entry, so the term has not begun
	case err == nil:
		g.follow(term)
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrRaftShutdown):
	case errors.Is(err, raft.ErrLeadershipTransferInProgress): // the next leader begins its term, or endStuckTransfer ends the transfer
	default:
		g.log.Warn("could not begin the term", "term", term, "error", err)
	}
}

// refuseToLead hands over leadership instead of beginning the term, because this node's clock is wrong. It returns
// false if there is no other voter, or if the search has taken so long that a leader with a wrong clock is better than
// none.
func (g *Group) refuseToLead(term uint64) bool {
	if len(g.voters(g.raft())) < 2 {
		return false
	}

	if g.refused.term != term {
		g.refused.term, g.refused.since = term, time.Now()
		g.log.Warn("elected, but this node's clock is wrong: looking for another leader", "term", term)
	}

	if time.Since(g.refused.since) > refuseBeats*g.cfg.Timing.Heartbeat {
		g.log.Error("leading with a wrong clock, because no other replica can lead: correct the clock", "term", term)
		return false
	}

	g.HandOver(g.ctx)
	return true
}

// refuseBeats is how many heartbeat timeouts a replica looks for a leader with a better clock.
const refuseBeats = 10

// follow records the term that this replica serves as leader, or 0 for none, and reports a change to the node.
func (g *Group) follow(term uint64) {
	old := g.ready.Swap(term)
	if old == term {
		return
	}
	if term != 0 {
		g.log.Info("leading", "term", term)
	}
	if g.cfg.OnLead != nil {
		g.cfg.OnLead(term != 0, max(term, old))
	}
}

// stuckBeats is how many heartbeat timeouts a transfer may take. Raft gives up after two.
const stuckBeats = 5

// endStuckTransfer replaces a Raft instance that leads but refuses all entries, because a leadership transfer never
// ended, possibly in an earlier term (hashicorp/raft #696).
func (g *Group) endStuckTransfer() {
	in := g.current.Load()
	if in.stuck.Load() == nil || in.raft.State() != raft.Leader {
		return
	}
	if g.IsLeader() { // otherwise followState has just tried to append an entry
		_ = g.append(&fsm.Entry{Kind: fsm.NoopEntry}, 16).Error()
	}

	if since := in.stuck.Load(); since != nil && time.Since(*since) > stuckBeats*g.cfg.Timing.Heartbeat {
		g.follow(0)
		g.restart("a leadership transfer did not end", func() {})
	}
}

// sweep proposes the deletion of expired rows, and reports whether there are more. The number of rows per sweep is
// limited, so that commands can run in between.
func (g *Group) sweep() (more bool) {
	if !g.due() {
		return false
	}
	err := g.append(&fsm.Entry{Kind: fsm.Sweep}, 16).Error()
	return err == nil && g.due()
}

// yield gives commands as much time as the last sweep took. If sweeps are more than sweepBehind late, it does not wait,
// because they could not keep up: thousands of rows that were created at the same moment also expire at the same
// moment.
func (g *Group) yield(took time.Duration) {
	if at := g.machine.NextExpiry(); g.Applied().Rewinding() || (at != 0 && g.Now()-at > sweepBehind) {
		return
	}

	t := time.NewTimer(min(took, sweepEvery/10))
	defer t.Stop()

	select {
	case <-t.C:
	case <-g.ctx.Done():
	}
}

func (g *Group) due() bool {
	at := g.machine.NextExpiry()
	return at != 0 && at <= g.Now()
}

// IsLeader reports whether this replica serves as leader.
func (g *Group) IsLeader() bool {
	_, ok := g.leading(g.raft())
	return ok
}

// Leader returns the replica that leads, or "" if it is unknown, and the current term.
func (g *Group) Leader() (replicaID string, term uint64) {
	r := g.raft()
	_, id := r.LeaderWithID()
	return string(id), r.CurrentTerm()
}

// LastContact returns when this replica last heard from a leader or stopped being one, or the zero time.
func (g *Group) LastContact() time.Time { return g.raft().LastContact() }

// Status describes a replica at one moment.
type Status struct {
	Group     uint32
	ReplicaID string
	Members   []Member // of the group's Raft configuration, as this replica knows it
	State     string   // leader, follower, candidate or shutdown
	Leader    string
	Term      uint64
	Commit    uint64
	Applied   uint64
	Last      uint64
	Queued    int // operations that wait to be proposed
	Entries   uint64
	Frames    uint64
	Commands  uint64
	Time      fsm.Time
	// Ahead is how far the leader's time is ahead of its wall clock. It is 0 on other replicas.
	Ahead     time.Duration `json:",omitempty"`
	Rewinding bool          `json:",omitempty"`
	SizeBytes uint64
	Sum       fsm.Sum    // hash of the last state that was hashed
	Halted    *fsm.Fault `json:",omitempty"`
	Diverged  uint64     // how often a replica, possibly this one, was found to differ

	Caches []fsm.CacheUse `json:"-"` // not sent to other nodes
	Busy   time.Duration  `json:"-"` // see Group.Busy
	// First is the oldest entry of the log. For Reads and Writes, see storage.Shard.Use.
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

	g.proposer.mu.Lock()
	queued := g.proposer.ops + g.proposer.bulk.ops
	g.proposer.mu.Unlock()

	first, _ := g.cfg.Log.FirstIndex() // 0 if it is unknown
	reads, writes := g.cfg.State.Use()
	var ahead time.Duration
	if g.IsLeader() {
		ahead = time.UnixMilli(int64(g.Now())).Sub(g.cfg.Clock())
	}

	return Status{
		Group: g.cfg.Group, ReplicaID: g.cfg.ReplicaID, Members: g.Members(), State: stateNames[r.State()], Leader: leader, Term: term,
		Commit: r.CommitIndex(), Applied: a.Index, Last: r.LastIndex(), Queued: queued, Time: a.Time, Ahead: ahead, Rewinding: a.Rewinding(), SizeBytes: size,
		Entries: g.proposer.entries.Load(), Frames: g.proposer.frames.Load(), Commands: g.proposer.commands.Load(),
		Sum: g.Sum(), Diverged: g.agreement.diverged.Load(), Caches: g.machine.CacheUse(), Busy: g.Busy(), Halted: g.Halted(),
		First: first, Reads: reads, Writes: writes,
	}
}

var stateNames = map[raft.RaftState]string{
	raft.Leader: "leader", raft.Follower: "follower", raft.Candidate: "candidate", raft.Shutdown: "shutdown",
}
