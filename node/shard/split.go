package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Children is what a group needs from its node in order to split.
type Children interface {
	// Reserve is called before a voter applies a split. It returns nil if the node does not need the child's state.
	// Otherwise the child must stay empty and closed until release is called, which must not block.
	Reserve(child uint32) (release func(), err error)
	// Saw is called when the state includes another split, before watchers hear of it. It must not block.
	Saw(fsm.Half)
	// Replicated reports whether a majority is known to have the child's state.
	Replicated(fsm.Half) bool
}

// ErrSplitLater means that a split has to wait.
var ErrSplitLater = errors.New("a backup, a restore or the previous split is still under way")

var errChildFirst = errors.New("the new shard of the last split must be replicated first")

// childPoll is how often a replica checks whether others have opened a new shard.
const childPoll = 4 * time.Millisecond

// Split commits a split. Repeating it has no effect.
func (g *Group) Split(ctx context.Context, d fsm.Division) error {
	if err := g.lockMembers(ctx); err != nil {
		return err
	}

	defer g.unlockMembers()
	if !g.IsLeader() {
		return fsm.ErrNotLeader
	}
	if g.cfg.State.Moving() || g.proposer.paused() || g.machine.restoring() {
		return ErrSplitLater
	}

	in := g.current.Load()
	if !in.acquire() {
		return fsm.ErrNotLeader
	}

	if err := in.wait(ctx, g.append(&fsm.Entry{Kind: fsm.Split, Division: d}, 32)); err != nil {
		return fmt.Errorf("split group %d: %w", g.cfg.Group, err)
	}
	if g.Applied().Half.Slots().Covers(d.Whole) { // a restore has just begun
		return ErrSplitLater
	}
	return nil
}

// PrepareSplit writes the changes in memory to the database while commands go on. They would have to wait if the split
// did that.
func (g *Group) PrepareSplit() {
	_ = g.machine.flushInSteps() // the split writes what is left, and reports errors
}

func (m *machine) restoring() bool {
	m.turn.Lock()
	defer m.turn.Unlock()
	return m.Restoring()
}

// SetBudget changes the resources of the state machine.
func (g *Group) SetBudget(b fsm.Budget) {
	m := g.machine
	m.turn.Lock()
	defer m.turn.Unlock()
	if !m.released {
		m.SetBudget(b)
	}
}

// store is the state of a machine. A split discards the child's rows, unless the node has reserved the child.
type store struct {
	*storage.Shard
	reserved bool
}

func (s *store) Split(split kv.Split) error {
	split.Discard = !s.reserved
	return s.Shard.Split(split)
}

// reserveChild is called before a Split entry is applied; see Children.Reserve.
func (g *Group) reserveChild(l *raft.Log) (release func(), _ error) {
	e, err := fsm.DecodeEntry(l.Data)
	if err != nil {
		return nil, nil //nolint:nilerr // the state machine reports it as a fault
	}

	a := g.Applied()
	if l.Index <= a.Index || !a.Half.Slots().Covers(e.Division.Whole) {
		return nil, nil
	}

	// A replica that was added after the split can get the entry too, but is no member of the child.
	if !slices.ContainsFunc(meta(a).Configuration.Servers, func(s raft.Server) bool { return string(s.ID) == g.cfg.ReplicaID }) {
		return nil, nil
	}
	if g.ready.Load() != 0 {
		g.NewEntry() // tells the followers that the split is committed
	}
	return g.cfg.Children.Reserve(e.Division.Child)
}

// awaitChild returns nil if a state may be sent to another replica. The receiver skips the split, and so loses its copy
// of the child's rows. That could leave this replica with the only one.
func (g *Group) awaitChild(h fsm.Half) error {
	end := time.Now().Add(2 * g.cfg.Timing.Heartbeat)
	for h.Index != 0 && !h.Upper && !g.cfg.Children.Replicated(h) {
		if time.Now().After(end) || within(10*childPoll, g.ctx.Done()) {
			return errChildFirst
		}
	}
	return nil
}

// Campaign starts an election now, unless the replica has heard from a leader or has no state.
func (g *Group) Campaign() error {
	g.campaign.Store(new(time.Now().Add(g.cfg.Timing.Heartbeat)))

	// Raft checks its last contact with a leader whenever the heartbeat timeout is lowered.
	r := g.raft()
	usual := r.ReloadableConfig()
	longer := usual
	longer.HeartbeatTimeout++
	longer.ElectionTimeout++
	return errors.Join(r.ReloadConfig(longer), r.ReloadConfig(usual))
}

// askAgain pauses and reports whether a failed request for a vote should be repeated. Right after a split, other
// replicas are about to open, and Raft would wait a whole election timeout.
func (g *Group) askAgain() bool {
	end := g.campaign.Load()
	return end != nil && time.Now().Before(*end) && !within(childPoll, g.ctx.Done()) && g.raft().State() == raft.Candidate
}

// childLog adds the split to a child's log while the state ends there. Without it, a follower that has later entries
// would refuse an append that follows the split, and would get the same snapshot for ever. The entry is never sent,
// because the one before it is missing.
type childLog struct {
	raft.LogStore
	applied func() fsm.Applied
}

func (c childLog) GetLog(index uint64, l *raft.Log) error {
	err := c.LogStore.GetLog(index, l)
	if errors.Is(err, raft.ErrLogNotFound) {
		if a := c.applied(); a.Half.Upper && index == a.Half.Index && index == a.Index {
			*l = raft.Log{Index: index, Term: a.Term, Type: raft.LogNoop}
			return nil
		}
	}
	return err
}
