package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// replicaSet owns this node's replicas. It opens those that the catalog assigns to the node and deletes those that are no longer
// assigned. A replica leaves its Raft group before it leaves the catalog, so a deleted replica no longer has a vote.
type replicaSet struct {
	ctx       context.Context // the node's lifetime
	log       *slog.Logger
	self      string // node ID
	stores    *stores
	boltLog   bool // Config.BoltLog
	heartbeat time.Duration

	start        func(replicaSpec) (*shard.Group, error)
	budget       func(shardCount int) fsm.Budget
	recorded     topologyFunc
	shardCount   func() int
	observeSplit func(fsm.SplitState)
	spawn        func(func()) // starts a goroutine that ends before the storage closes
	wake         func()       // wakes the reconciler
	fatal        func(error)

	// locks must be held to open a shard's replica, to decide to delete it, or to create it in a split.
	locks groupLocks

	mu          sync.RWMutex // guards groups and withoutData
	groups      map[uint32]*localReplica
	withoutData map[uint32]bool // shards known to have no replica here; true while the data is still being deleted

	// awaitedSince records, for each child shard, when the node began to wait for the parent shard to split. Only the reconciler uses it.
	awaitedSince map[uint32]time.Time
}

// localReplica is an open replica on this node.
type localReplica struct {
	*shard.Group
	log raftlog.Log

	// Only the reconciler uses these fields.
	shardCount    int    // the number of shards for which the memory budget was computed
	preparedChild uint32 // the child of the last split for which the replica was prepared
}

// replicaSpec describes a replica whose Raft group is about to start.
type replicaSpec struct {
	group      uint32
	id         string
	log        raftlog.Log
	bootstrap  bool // create the Raft group if it does not exist
	shardCount int
	children   shard.SplitHooks
}

// group returns the open replica of a group.
func (r *replicaSet) group(group uint32) (*shard.Group, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()

	m, ok := r.groups[group]
	if !ok {
		return nil, false
	}
	return m.Group, true
}

// all returns a snapshot of the open replicas by group.
func (r *replicaSet) all() map[uint32]*localReplica {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return maps.Clone(r.groups)
}

// matches reports whether the replicas that t assigns to this node are open, and the data of all others is deleted. t may be nil.
func (r *replicaSet) matches(t *catalog.Topology) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()

	if t == nil || r.groups[catalogGroup] == nil {
		return false
	}

	for i := range t.Shards {
		s := &t.Shards[i]
		if assignedReplica(r.self, s) != "" {
			if r.groups[s.ID] == nil {
				return false
			}
		} else if deleting, checked := r.withoutData[s.ID]; deleting || !checked {
			return false
		}
	}
	return true
}

// appliedCatalog returns a view of the catalog replica, or false if that is closed or has not applied any entry.
func (r *replicaSet) appliedCatalog() (kv.View, bool) {
	g, ok := r.group(catalogGroup)
	if !ok || g.Applied().Index == 0 {
		return nil, false
	}

	view, err := g.View() // fails only while the node is stopping
	return view, err == nil
}

// converge deletes, opens and prepares replicas so that they match t. Only the reconciler calls it.
func (r *replicaSet) converge(t *catalog.Topology) {
	r.removeUnassigned(t)
	r.openAssigned(t)
	r.prepareReplicas(t)
}

// openAssigned opens the replicas that the catalog assigns to this node.
func (r *replicaSet) openAssigned(t *catalog.Topology) {
	for i := range t.Shards {
		s := &t.Shards[i]
		err := r.openShard(s)
		if err == nil && s.Split != nil {
			_, child := s.Halves(*s.Split)
			err = r.openShard(&child)
		}

		if err != nil {
			r.fatal(err) // the replica's files are unreadable
			return
		}
	}
}

func (r *replicaSet) openShard(s *catalog.Shard) error {
	assigned, ok := s.ReplicaOn(r.self)
	if !ok || r.awaitsParent(s, assigned.ID()) {
		return nil
	}
	return r.locks.ifFree(s.ID, func() error { return r.open(s.ID, assigned.Gen, mayBootstrap(s)) })
}

// open starts a replica of generation gen, unless the group is already open or being deleted. For a shard, the caller must hold the
// group's lock.
func (r *replicaSet) open(group uint32, gen uint32, bootstrap bool) error {
	r.mu.RLock()
	_, open := r.groups[group]
	deleting := r.withoutData[group]
	r.mu.RUnlock()

	if open || deleting || r.ctx.Err() != nil {
		return nil //nolint:nilerr // a stopping node needs no replica
	}

	shardCount := r.shardCount()
	log, err := r.stores.openLog(group)
	if err != nil {
		return err
	}

	id := catalog.ReplicaID(r.self, gen)
	if group != catalogGroup {
		if log, err = r.takeOverLog(group, id, log); err != nil {
			return err
		}
	}

	if err := checkLog(group, log, r.stores.state.Shard(group)); err != nil {
		return errors.Join(err, log.Close())
	}

	g, err := r.start(replicaSpec{
		group: group, id: id, log: log, bootstrap: bootstrap, shardCount: shardCount, children: children{r, group, gen},
	})
	if err != nil {
		return errors.Join(err, log.Close())
	}

	r.mu.Lock()
	r.groups[group] = &localReplica{Group: g, log: log, shardCount: shardCount}
	delete(r.withoutData, group)
	r.mu.Unlock()

	r.observeSplit(g.Applied().LastSplit)
	return nil
}

// mayBootstrap reports whether this node's replica may bootstrap the shard's Raft group. Only the shard's first replica may, and only
// if no other replica has ever been added. That is enough because the node that plans placement opens its own replica, which creates
// the group, before it adds others.
// A later replica without data has lost its data, and must not create a second group next to the existing one. The child of a split
// never bootstraps: it inherits its Raft configuration from its parent.
func mayBootstrap(s *catalog.Shard) bool {
	return s.Parent == 0 && s.Epoch == 1 && len(s.Replicas) == 1
}

// assignedReplica returns the ID of the replica of s that the catalog assigns to a node, or "".
func assignedReplica(nodeID string, s *catalog.Shard) string {
	if r, ok := s.ReplicaOn(nodeID); ok {
		return r.ID()
	}
	return ""
}

// removeUnassigned deletes the replicas that are not assigned to this node, including those that moved while the node was down.
func (r *replicaSet) removeUnassigned(t *catalog.Topology) {
	for i := range t.Shards {
		s := &t.Shards[i]
		if err := r.locks.ifFree(s.ID, func() error { return r.removeIfUnassigned(s) }); err != nil {
			r.fatal(err)
			return
		}
	}
}

// removeIfUnassigned is removeUnassigned for one shard. The caller must hold the group's lock.
func (r *replicaSet) removeIfUnassigned(s *catalog.Shard) error {
	id := assignedReplica(r.self, s)

	r.mu.Lock()
	m := r.groups[s.ID]
	retire := m != nil && m.ReplicaID() != id
	_, checked := r.withoutData[s.ID]
	mayHaveLeftovers := m == nil && id == "" && !checked
	if retire {
		delete(r.groups, s.ID)
		r.withoutData[s.ID] = true
	}
	r.mu.Unlock()

	switch {
	case retire:
		r.spawn(func() { r.retire(s.ID, m) })
	case mayHaveLeftovers:
		if err := r.removeLeftovers(s.ID); err != nil {
			return err
		}
		r.markEmpty(s.ID)
	}

	return nil
}

// retire closes a replica and deletes its data.
func (r *replicaSet) retire(group uint32, m *localReplica) {
	err := m.Group.Close()
	if err != nil {
		r.log.Warn("could not close a replica cleanly", "shard", group, "error", err)
	}

	if err := r.stores.destroy(group, m.log); err != nil {
		r.fatal(err)
		return
	}

	r.log.Info("removed a replica that moved to another node", "shard", group, "replica", m.ReplicaID())
	r.markEmpty(group)
	r.wake()
}

// markEmpty records that this node has no data of a shard.
func (r *replicaSet) markEmpty(group uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.withoutData[group] = false
}

// removeLeftovers deletes whatever remains on disk of a replica that is neither open nor assigned to this node.
func (r *replicaSet) removeLeftovers(group uint32) error {
	log, err := r.stores.shardLogs.Open(group)
	if err != nil {
		return err
	}

	last, lastErr := log.LastIndex()
	term, termErr := log.GetUint64([]byte(raftlog.KeyCurrentTerm))
	view := r.stores.state.Shard(group).View()
	applied, appliedErr := fsm.ReadApplied(view)
	_ = view.Close()
	if err := errors.Join(lastErr, termErr, appliedErr); err != nil {
		return errors.Join(err, log.Close())
	}

	empty := last == 0 && term == 0 && applied.Index == 0
	if empty && !r.boltLog { // with BoltDB, Open has created a file
		return log.Close()
	}

	return r.stores.destroy(group, log)
}

// takeOverLog records that log belongs to replica id, and returns the log to use. If an earlier replica on this node owns the log, it
// deletes that replica's log and state first. This is safe because the new replica has not voted or acknowledged anything yet.
func (r *replicaSet) takeOverLog(group uint32, id string, log raftlog.Log) (raftlog.Log, error) {
	owner, err := log.Get([]byte(keyReplica))
	if err != nil && !errors.Is(err, raftlog.ErrKeyNotFound) {
		return log, fmt.Errorf("read the owner of the log of shard %d: %w", group, err)
	}
	if string(owner) == id {
		return log, nil
	}

	if len(owner) > 0 {
		r.log.Info("deleting the data of an earlier replica", "shard", group, "replica", string(owner))
		if err := r.stores.destroy(group, log); err != nil {
			return log, err
		}
		if log, err = r.stores.shardLogs.Open(group); err != nil {
			return nil, err
		}
	}

	if err := log.Set([]byte(keyReplica), []byte(id)); err != nil {
		return log, fmt.Errorf("store the owner of the log of shard %d: %w", group, err)
	}
	return log, nil
}

// handOver transfers the leadership of all groups concurrently.
func (r *replicaSet) handOver(ctx context.Context) {
	var moving sync.WaitGroup
	for _, m := range r.all() {
		moving.Go(func() { m.TransferToBestVoter(ctx) })
	}
	moving.Wait()
}

// closeGroups stops all Raft groups concurrently. Their logs stay open until closeLogs.
func (r *replicaSet) closeGroups() []error {
	return r.forEach(func(m *localReplica) error { return m.Group.Close() })
}

// forEach calls f concurrently for each open replica, and returns the errors.
func (r *replicaSet) forEach(f func(*localReplica) error) []error {
	errs := fanOut(slices.Collect(maps.Values(r.all())), func(m *localReplica) (error, bool) {
		err := f(m)
		return err, err != nil
	})
	return slices.Collect(maps.Values(errs))
}

// closeLogs closes the Raft logs of all replicas.
func (r *replicaSet) closeLogs() (errs []error) {
	r.locks.wait()
	for _, m := range r.all() {
		errs = append(errs, m.log.Close())
	}
	return errs
}

// groupLocks has one lock per group. The locks are channels, because they are held across blocking operations.
type groupLocks struct{ byGroup sync.Map }

func (l *groupLocks) of(group uint32) chan struct{} {
	c, ok := l.byGroup.Load(group)
	if !ok {
		c, _ = l.byGroup.LoadOrStore(group, make(chan struct{}, 1))
	}
	return c.(chan struct{})
}

func (l *groupLocks) lock(group uint32) (unlock func()) {
	c := l.of(group)
	c <- struct{}{}
	return func() { <-c }
}

// ifFree calls f with the group's lock held. If the lock is taken, it does nothing and returns nil.
func (l *groupLocks) ifFree(group uint32, f func() error) error {
	select {
	case l.of(group) <- struct{}{}:
		defer func() { <-l.of(group) }()
		return f()
	default:
		return nil
	}
}

// wait blocks until every lock that is currently held has been released.
func (l *groupLocks) wait() {
	for group := range l.byGroup.Range {
		l.lock(group.(uint32))()
	}
}
