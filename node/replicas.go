package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// A node opens the replicas that the catalog assigns to it, and deletes those that are no longer assigned. A replica
// leaves its Raft group before it leaves the catalog, so a deleted replica has no vote any more.

// keyReplica is the key of a group's log for the id of the replica that the log belongs to.
const keyReplica = "Replica"

// openAssigned opens the replicas that the catalog assigns to this node.
func (n *Node) openAssigned(t *catalog.Topology) {
	for i := range t.Shards {
		s := &t.Shards[i]
		err := n.openShard(s)
		if err == nil && s.Split != nil {
			_, child := s.Halves(*s.Split)
			err = n.openShard(&child)
		}

		if err != nil {
			n.cfg.OnFatal(err) // its files cannot be read
			return
		}
	}
}

func (n *Node) openShard(s *catalog.Shard) error {
	for _, r := range s.Replicas {
		if r.Node == n.ID() && !n.awaitsParent(s, r.ID()) {
			return n.replicaLocks.ifFree(s.ID, func() error { return n.openGroup(s.ID, r.Gen, makesGroup(s)) })
		}
	}
	return nil
}

// openGroup starts a replica on this node. For a shard, the caller has the group's lock.
func (n *Node) openGroup(group uint32, gen uint32, bootstrap bool) error {
	n.mu.RLock()
	_, open := n.groups[group]
	leaving := n.withoutData[group]
	n.mu.RUnlock()

	if open || leaving || n.ctx.Err() != nil {
		return nil //nolint:nilerr // a stopping node needs no replica
	}

	shards := n.shards()
	provider, registry := n.logs, n.shardReg.WithBudget(n.budget(shards))
	noSpace := func() bool { return n.noSpace(group) }
	var onApplied func(fsm.Applied)

	if group == catalogGroup {
		provider = n.catLogs
		registry = n.catReg
		onApplied = n.catalogApplied
		noSpace = nil // repairs, kills and audit records need the catalog
	}

	log, err := provider.Open(group)
	if err != nil {
		return err
	}

	id := catalog.ReplicaID(n.ID(), gen)
	if group != catalogGroup {
		if log, err = n.claim(group, id, log); err != nil {
			return err
		}
	}

	if err := checkLog(group, log, n.state.Shard(group)); err != nil {
		return errors.Join(err, log.Close())
	}

	var onCommit func([]*raft.Log)
	if n.cfg.OnCommit != nil {
		onCommit = func(entries []*raft.Log) { n.cfg.OnCommit(group, entries) }
	}

	durability := log.Defer()
	transport := n.net.Group(group, id, durability)
	transport.NewEntry = func() {
		if g, ok := n.Group(group); ok {
			g.NewEntry()
		}
	}

	timing := n.cfg.Timing
	if timing.Commit == 0 && group != catalogGroup {
		timing.Commit = shardCommit
	}

	g, err := shard.Open(shard.Config{
		Group: group, ReplicaID: id, Registry: registry, State: n.state.Shard(group), Sync: n.state.Sync, Log: log, Durability: durability,
		Transport: transport, Inject: transport.Inject, Attach: func(r *shard.Raft) { transport.Attach(r) }, Confirm: n.confirmer.confirm,
		Ask: func(ctx context.Context, replicaIDs []string) map[string]shard.Status {
			return n.askReplicas(ctx, group, replicaIDs)
		},
		Fetch:  n.fetchState,
		Timing: timing, TrailingEntries: n.cfg.TrailingEntries, Bootstrap: bootstrap, Logger: n.log, OnApplied: onApplied, OnFatal: n.cfg.OnFatal,
		OnCommit: onCommit, Clock: n.cfg.Clock, ClockWrong: n.clockWrong, DiskFull: n.full.Load, NoSpace: noSpace,
		LowSpace: func() bool { return n.lowSpace(group) },
		Tracer:   n.cfg.Tracer, Vouched: n.vouchedTime, CPUTime: n.cfg.CPUTime,
		Children: children{n, group, gen},
		Level:    func() int { return int(n.level.Load()) },
		Fit: func(ctx context.Context, replicaID string) bool {
			g, ok := n.Group(group)
			if !ok {
				return false
			}
			_, err := n.checkFit(ctx, g, replicaID)
			return err == nil
		},
		Prefer: func(replicaIDs []string) { n.preferLeaders(group, replicaIDs) },
		OnLead: func(leading bool, term uint64) {
			if leading {
				n.gossip.Announce(group, term)
			}
			n.wake()
		},
	})
	if err != nil {
		return errors.Join(err, log.Close())
	}

	n.mu.Lock()
	n.groups[group] = &member{Group: g, log: log, shards: shards}
	delete(n.withoutData, group)
	n.mu.Unlock()
	n.sawSplit(g.Applied().Half)
	return nil
}

// makesGroup reports whether this node's replica creates the Raft group if there is none. That is the shard's first
// replica, as long as no other was ever added: the node that plans opens its own replica, and so creates the group,
// before it adds others. A later replica without data has lost it, and must not create the group again beside the
// existing one. A child gets its group from its parent.
func makesGroup(s *catalog.Shard) bool { return s.Parent == 0 && s.Epoch == 1 && len(s.Replicas) == 1 }

// mine returns the id of the replica that the catalog assigns to this node, or "".
func (n *Node) mine(s *catalog.Shard) string {
	for _, r := range s.Replicas {
		if r.Node == n.ID() {
			return r.ID()
		}
	}
	return ""
}

// removeUnassigned deletes replicas that are not assigned to this node, including those that were moved away while it
// was down.
func (n *Node) removeUnassigned(t *catalog.Topology) {
	for i := range t.Shards {
		s := &t.Shards[i]
		if err := n.replicaLocks.ifFree(s.ID, func() error { return n.removeIfUnassigned(s) }); err != nil {
			n.cfg.OnFatal(err)
			return
		}
	}
}

func (n *Node) removeIfUnassigned(s *catalog.Shard) error {
	id := n.mine(s)
	n.mu.Lock()
	m := n.groups[s.ID]
	retire := m != nil && m.ReplicaID() != id
	_, known := n.withoutData[s.ID]
	look := m == nil && id == "" && !known

	if retire {
		delete(n.groups, s.ID)
		n.withoutData[s.ID] = true
	}

	n.mu.Unlock()

	switch {
	case retire:
		n.work.Go(func() { n.retire(s.ID, m) })
	case look:
		if err := n.removeRest(s.ID); err != nil {
			return err
		}
		n.markEmpty(s.ID)
	}

	return nil
}

// retire closes a replica and deletes its data.
func (n *Node) retire(group uint32, m *member) {
	err := m.Group.Close()
	if err != nil {
		n.log.Warn("could not close a replica cleanly", "shard", group, "error", err)
	}

	if err := n.destroy(group, m.log); err != nil {
		n.cfg.OnFatal(err)
		return
	}

	n.log.Info("removed a replica that moved to another node", "shard", group, "replica", m.ReplicaID())
	n.markEmpty(group)
	n.wake()
}

// markEmpty records that this node has no data of a shard.
func (n *Node) markEmpty(group uint32) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.withoutData[group] = false
}

// destroy deletes a replica's data. The log goes last, because it names the replica if the process ends in between.
func (n *Node) destroy(group uint32, log raftlog.Log) error {
	if err := n.state.Shard(group).Destroy(); err != nil {
		return fmt.Errorf("remove the state of shard %d: %w", group, err)
	}
	if err := log.Destroy(); err != nil {
		return fmt.Errorf("remove the log of shard %d: %w", group, err)
	}
	return nil
}

// removeRest deletes what is left of a replica that is no longer assigned to this node.
func (n *Node) removeRest(group uint32) error {
	log, err := n.logs.Open(group)
	if err != nil {
		return err
	}

	last, err := log.LastIndex()
	if err != nil {
		return errors.Join(err, log.Close())
	}

	term, err := log.GetUint64([]byte("CurrentTerm"))
	if err != nil {
		return errors.Join(err, log.Close())
	}

	view := n.state.Shard(group).View()
	applied, err := fsm.ReadApplied(view)
	_ = view.Close()
	if err != nil {
		return errors.Join(err, log.Close())
	}
	if last == 0 && term == 0 && applied.Index == 0 && !n.cfg.BoltLog { // with BoltDB, Open has created a file
		return log.Close()
	}

	return n.destroy(group, log)
}

// claim makes sure that a log belongs to a replica. If it belongs to an earlier replica of this node, the log and the
// state are deleted: the new replica has not voted or acknowledged anything yet, and gets its data from the others.
func (n *Node) claim(group uint32, id string, log raftlog.Log) (raftlog.Log, error) {
	owner, err := log.Get([]byte(keyReplica))
	if err != nil && err.Error() != raftlog.ErrKeyNotFound.Error() { // the library defines only the text
		return log, fmt.Errorf("read the owner of the log of shard %d: %w", group, err)
	}
	if string(owner) == id {
		return log, nil
	}

	if len(owner) > 0 {
		n.log.Info("deleting the data of an earlier replica", "shard", group, "replica", string(owner))
		if err := n.destroy(group, log); err != nil {
			return log, err
		}
		if log, err = n.logs.Open(group); err != nil {
			return nil, err
		}
	}

	if err := log.Set([]byte(keyReplica), []byte(id)); err != nil {
		return log, fmt.Errorf("store the owner of the log of shard %d: %w", group, err)
	}
	return log, nil
}

// checkLog returns an error if the log of a group is empty although the group has a state. A log that was ever written
// contains at least a term. The exception is a child that has only the state of its split: it gets the term of that entry.
func checkLog(group uint32, log raftlog.Log, state *storage.Shard) error {
	view := state.View()
	applied, err := fsm.ReadApplied(view)
	_ = view.Close()
	if err != nil {
		return fmt.Errorf("group %d: %w", group, err)
	}

	term, err := log.GetUint64([]byte("CurrentTerm")) // the key of the Raft library
	if err != nil {
		return fmt.Errorf("read the term of group %d: %w", group, err)
	}
	if applied.Half.Upper && applied.Index == applied.Half.Index && term < applied.Term {
		return log.SetUint64([]byte("CurrentTerm"), applied.Term)
	}
	if term == 0 && applied.Index > 0 {
		return fmt.Errorf("the Raft log of group %d is empty, but its state is at entry %d: %s", group, applied.Index, datadir.AdviceLost)
	}

	return nil
}
