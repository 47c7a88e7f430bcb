package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// A split moves the upper hash slots of a shard (the parent) to a new shard (the child) on the same nodes. Package node records
// the intent in the catalog (node/split.go), and package placement leaves the parent's membership unchanged until the split is
// complete. The parent's group then does the following:
//
//  1. Each replica flushes its state in the background (PrepareSplit), so that the split itself blocks commands only briefly.
//  2. The leader proposes one Split entry (Split). Commands before that entry execute in the parent. For commands after it
//     that address the upper slots, the parent returns Moved.
//  3. Before a replica applies the entry, it asks its node to reserve the child (reserveChild), which keeps the child empty and
//     closed. The entry is applied in a batch of its own, and creates the child's state in one atomic write (fsm/split.go,
//     storage/split.go). Without a reservation the upper rows are discarded (store.Split).
//  4. The node opens the child as a new Group, whose log continues after the index of the split (childLog). The node that
//     leads the parent starts the child's first election at once (Campaign).
//  5. Until a majority has the child's state, the parent sends no snapshots (awaitChild).
//
// Every replica applies the entry at the same index, so all copies of the child start out identical and no rows cross the
// network. A replica that misses the entry opens the child empty and receives a snapshot from the child's leader.

// SplitHooks is what a group needs from its node in order to split.
type SplitHooks interface {
	// Reserve is called before a member of the group applies a split. It returns a nil release if the node does not need the
	// child's state. Otherwise the node must keep the child empty and closed until release is called. release must not block.
	Reserve(child uint32) (release func(), err error)
	// OnSplit is called with the latest split after a split entry or a snapshot was applied, before watchers are notified. It must
	// not block.
	OnSplit(fsm.SplitState)
	// Replicated reports whether a majority is known to have the child's state.
	Replicated(fsm.SplitState) bool
}

// ErrSplitBlocked means that the shard cannot split right now. The caller should retry later.
var ErrSplitBlocked = errors.New("a backup, a restore or the previous split is still in progress")

var errChildNotReplicated = errors.New("the new shard of the last split must be replicated first")

// childPoll is how often a replica checks whether the other nodes have opened the child.
const childPoll = 4 * time.Millisecond

// Split proposes a Split entry and waits until this replica has applied it. It must be called on the leader, and is
// idempotent. It returns ErrSplitBlocked during a backup's pause or a restore, and while the rows of the previous split are
// being moved.
func (g *Group) Split(ctx context.Context, d fsm.SplitSpec) error {
	if err := g.lockMembers(ctx); err != nil {
		return err
	}

	defer g.unlockMembers()
	if !g.IsLeader() {
		return fsm.ErrNotLeader
	}
	if g.cfg.State.SplitInProgress() || g.queue.paused() || g.machine.restoring() {
		return ErrSplitBlocked
	}

	in := g.current.Load()
	if !in.acquire() {
		return fsm.ErrNotLeader
	}

	if err := in.wait(ctx, g.appendEntry(&fsm.Entry{Kind: fsm.Split, Split: d}, payloadEntryBytes)); err != nil {
		return fmt.Errorf("split group %d: %w", g.cfg.Group, err)
	}

	// If the shard still owns all its slots, the entry had no effect, because a restore or a rewind began just before it.
	if g.Applied().LastSplit.Slots().Covers(d.Whole) {
		return ErrSplitBlocked
	}
	return nil
}

// PrepareSplit flushes the in-memory changes to the database without blocking commands. Otherwise the Split entry would have
// to flush them while commands wait.
func (g *Group) PrepareSplit() {
	_ = g.machine.flushInSteps() // the split writes what is left, and reports errors
}

func (m *machine) restoring() bool {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	return m.Restoring()
}

// SetBudget changes the state machine's resource limits. The node calls it when its number of shards changes.
func (g *Group) SetBudget(b fsm.Budget) {
	m := g.machine
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	if !m.closed {
		m.SetBudget(b)
	}
}

// store is the machine's storage. It discards the child's rows in a split, unless the node has reserved the child.
type store struct {
	*storage.Shard
	reserved bool // set by the apply goroutine before each split
}

func (s *store) Split(split kv.Split) error {
	split.Discard = !s.reserved
	return s.Shard.Split(split)
}

// reserveChild is called before a Split entry is applied. It returns a nil release if this replica will not create the child's
// state; see SplitHooks.Reserve.
func (g *Group) reserveChild(l *raft.Log) (release func(), _ error) {
	e, err := fsm.DecodeEntry(l.Data)
	if err != nil {
		return nil, nil //nolint:nilerr // the state machine reports it as a fault
	}

	// An entry that is replayed after a restart, or that repeats an earlier split, has no effect.
	applied := g.Applied()
	if l.Index <= applied.Index || !applied.LastSplit.Slots().Covers(e.Split.Whole) {
		return nil, nil
	}

	// A replica that joined the parent after the split may also receive the entry, but it is not a member of the child.
	isSelf := func(s raft.Server) bool { return string(s.ID) == g.cfg.ReplicaID }
	if !slices.ContainsFunc(snapshotMeta(applied).Configuration.Servers, isSelf) {
		return nil, nil
	}

	// Followers learn the commit index from the next append. Send one now, so that they open the child without delay.
	if g.servingTerm.Load() != 0 {
		g.ProposeNoop()
	}

	return g.cfg.SplitHooks.Reserve(e.Split.Child)
}

// awaitChild waits until it is safe to send a snapshot of a shard whose latest split is h. It returns errChildNotReplicated after two
// heartbeat timeouts, or when the group closes.
//
// A replica that installs the parent's snapshot skips the Split entry, and so loses its copy of the child's rows. If that happened before
// a majority has the child's state, the sender could be left with the only copy.
func (g *Group) awaitChild(h fsm.SplitState) error {
	end := time.Now().Add(2 * g.cfg.Timing.Heartbeat)
	isParent := h.Index != 0 && !h.Upper
	for isParent && !g.cfg.SplitHooks.Replicated(h) {
		if time.Now().After(end) || sleep.ClosedWithin(10*childPoll, g.ctx.Done()) {
			return errChildNotReplicated
		}
	}
	return nil
}

// Campaign starts an election now, unless the replica has heard from a leader or has no state.
func (g *Group) Campaign() error {
	g.campaignUntil.Store(new(time.Now().Add(g.cfg.Timing.Heartbeat)))

	// The library has no call to start an election, but it rechecks its last contact with a leader whenever the heartbeat
	// timeout is lowered. So raise the timeout by a nanosecond and lower it again.
	r := g.raft()
	usual := r.ReloadableConfig()
	longer := usual
	longer.HeartbeatTimeout++
	longer.ElectionTimeout++
	return errors.Join(r.ReloadConfig(longer), r.ReloadConfig(usual))
}

// CampaignIfAlone starts an election now if this replica is the only voter, because there is no leader that it could hear from.
func (g *Group) CampaignIfAlone() {
	if slices.Equal(g.Voters(), []string{g.cfg.ReplicaID}) {
		_ = g.Campaign() // on failure, the heartbeat timeout starts the election
	}
}

// retryPreVote waits briefly and reports whether a failed pre-vote request should be retried. Right after a split, the other
// replicas of the child are about to open, and Raft by itself would wait a whole election timeout before trying again.
func (g *Group) retryPreVote() bool {
	deadline := g.campaignUntil.Load()
	if deadline == nil || !time.Now().Before(*deadline) {
		return false
	}

	closing := sleep.ClosedWithin(childPoll, g.ctx.Done())
	return !closing && g.raft().State() == raft.Candidate
}

// childLog fills in the entry at the split index, which is in the parent's log but not in the child's.
//
// A follower checks each append against the preceding entry. If the follower already has later entries but cannot find the entry at the
// split index, it rejects the append and is sent the same snapshot forever. So while the child's state ends at the split, childLog
// returns a no-op entry for that index. The entry is never replicated, because its own predecessor is missing.
type childLog struct {
	raft.LogStore
	applied func() fsm.Applied
}

func (c childLog) GetLog(index uint64, l *raft.Log) error {
	err := c.LogStore.GetLog(index, l)
	if errors.Is(err, raft.ErrLogNotFound) {
		if a := c.applied(); a.LastSplit.Upper && index == a.LastSplit.Index && index == a.Index {
			*l = raft.Log{Index: index, Term: a.Term, Type: raft.LogNoop}
			return nil
		}
	}
	return err
}
