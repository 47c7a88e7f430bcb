package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Split divides a shard in two and returns the ID of the new shard once the catalog has recorded both. If it returns both an ID and
// an error, the split has begun and will finish later.
func (n *Node) Split(ctx context.Context, id uint32, reason string) (child uint32, err error) {
	return n.SplitSlots(ctx, id, fsm.SlotRange{}, reason)
}

// SplitSlots is like Split, but fails with fsm.Conflict if the shard no longer covers exactly the given hash slots. A zero SlotRange
// skips that check.
func (n *Node) SplitSlots(ctx context.Context, id uint32, slots fsm.SlotRange, reason string) (child uint32, err error) {
	return n.splitter.split(ctx, id, slots, reason)
}

// splitter begins the splits that operators request. The package comment describes the steps that follow.
type splitter struct {
	query         func(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	execute       func(context.Context, fsm.Call) ([]byte, error) // a catalog command
	recorded      topologyFunc
	awaitTopology func(ctx context.Context, done func() bool) error
}

// split implements Node.SplitSlots.
func (sp *splitter) split(ctx context.Context, id uint32, slots fsm.SlotRange, reason string) (child uint32, err error) {
	results, _, err := sp.query(ctx, catalogGroup, []fsm.Call{catalog.Call(catalog.OpTopology, catalog.Empty{})})
	if err != nil {
		return 0, err
	}

	t, err := catalog.Decode[catalog.Topology](results[0].Body)
	if err != nil {
		return 0, err
	}

	s, _ := t.Shard(id) // the catalog rejects an unknown shard
	if slots != (fsm.SlotRange{}) && slots != s.Slots() {
		return 0, fsm.Errorf(fsm.Conflict, "shard %d has just been split: see holdfast cluster shards", id)
	}

	resp, err := sp.execute(ctx, catalog.Call(catalog.OpBeginSplit, catalog.BeginSplit{Shard: id, Epoch: s.Epoch, Reason: reason}))
	if err != nil {
		return 0, err
	}

	if s, err = catalog.Decode[catalog.Shard](resp); err != nil {
		return 0, err
	}

	child = s.Split.Child
	err = sp.awaitTopology(ctx, func() bool {
		t := sp.recorded()
		return t != nil && t.HasShard(child)
	})
	if err != nil {
		return child, fmt.Errorf("the split of shard %d has begun, but has not finished yet: %w", id, err)
	}
	return child, nil
}

// prepareReplicas updates the replicas' memory budgets if the number of shards has changed, and prepares those about to split.
func (r *replicaSet) prepareReplicas(t *catalog.Topology) {
	open := r.all()
	shards := r.shardCount()
	for i := range t.Shards {
		s := &t.Shards[i]
		m := open[s.ID]
		if m == nil {
			continue
		}

		if m.shardCount != shards {
			m.shardCount = shards
			m.SetBudget(r.budget(shards))
		}

		if s.Split != nil && m.preparedChild != s.Split.Child {
			m.preparedChild = s.Split.Child
			m.PrepareSplit()
		}
	}
}

// childBeats is how many heartbeat timeouts a node waits for its replica of a parent shard to apply a split. After that it opens the
// child empty, so that the child can vote and receive a snapshot.
const childBeats = 3

// awaitsParent reports whether the replica of a child should stay closed for now, because the local parent is about to apply the
// split and will provide the child's state without a snapshot transfer.
func (r *replicaSet) awaitsParent(s *catalog.Shard, replicaID string) bool {
	parent, ok := r.group(s.Parent)
	hasLocalParent := s.Parent != 0 && ok && parent.ReplicaID() == replicaID
	if !hasLocalParent || !parent.Applied().LastSplit.Slots().Has(s.First) {
		delete(r.awaitedSince, s.ID)
		return false
	}

	if r.awaitedSince[s.ID].IsZero() {
		r.awaitedSince[s.ID] = time.Now()
	}
	return time.Since(r.awaitedSince[s.ID]) < childBeats*r.heartbeat
}

// closeIfEmpty reports whether this node has no state for a group, and closes the replica if it is open but empty. The replica's term
// and vote are kept. The caller must hold the group's lock.
func (r *replicaSet) closeIfEmpty(group uint32) (bool, error) {
	if m := r.all()[group]; m != nil {
		if m.Applied().Index > 0 {
			return false, nil
		}

		r.mu.Lock()
		delete(r.groups, group)
		r.mu.Unlock()

		if err := errors.Join(m.Close(), m.log.Close()); err != nil {
			return false, err
		}
	}

	view := r.stores.state.Shard(group).View() // a snapshot may have arrived just now
	defer view.Close()
	applied, err := fsm.ReadApplied(view)
	return applied.Index == 0, err
}

// children implements shard.SplitHooks for one replica. A child has the same replica ID as its parent.
type children struct {
	set         *replicaSet
	parent, gen uint32
}

func (c children) OnSplit(h fsm.SplitState) { c.set.observeSplit(h) }

func (c children) Replicated(h fsm.SplitState) bool {
	g, ok := c.set.group(h.Child)
	return (ok && g.Applied().Index > h.Index) || c.set.recorded().HasShard(h.Child)
}

// Reserve takes the child's lock so that the parent can write the child's state. release is nil if the parent must not write it,
// because the child is no longer assigned to this replica or already has state. Calling release opens the child.
func (c children) Reserve(child uint32) (release func(), _ error) {
	unlock := c.set.locks.lock(child)

	s, recorded := c.set.recorded().Shard(child)
	if recorded && assignedReplica(c.set.self, &s) != catalog.ReplicaID(c.set.self, c.gen) {
		unlock()
		return nil, nil
	}

	empty, err := c.set.closeIfEmpty(child)
	if err != nil {
		unlock()
		c.set.wake()
		return nil, err
	}
	if !empty {
		unlock()
		c.set.wake()
		return nil, nil
	}

	return func() {
		go func() { // Node.Close waits for this goroutine through the group lock
			defer unlock()
			if err := c.open(child); err != nil {
				c.set.fatal(err)
			}
		}()
	}, nil
}

// open starts the child. On the parent's leader, the child campaigns at once instead of waiting for an election timeout.
func (c children) open(child uint32) error {
	if err := c.set.open(child, c.gen, false); err != nil {
		return err
	}

	g, open := c.set.group(child)
	if parent, ok := c.set.group(c.parent); open && ok && parent.IsLeader() {
		return g.Campaign()
	}
	return nil
}
