package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/shard"
)

// Split halves a shard and returns the number of the new one, once the catalog has recorded both. If it returns a number
// and an error, the split has begun and will finish later.
func (n *Node) Split(ctx context.Context, id uint32, reason string) (child uint32, err error) {
	return n.SplitSlots(ctx, id, fsm.Slots{}, reason)
}

// SplitSlots is like Split, but refuses a shard that no longer has the given slots, unless they are zero.
func (n *Node) SplitSlots(ctx context.Context, id uint32, slots fsm.Slots, reason string) (child uint32, err error) {
	results, _, err := n.Query(ctx, catalogGroup, []fsm.Call{catalog.Call(catalog.OpTopology, catalog.Nothing{})})
	if err != nil {
		return 0, err
	}

	t, err := catalog.Decode[catalog.Topology](results[0].Body)
	if err != nil {
		return 0, err
	}

	s, _ := shardOf(&t, id) // the catalog refuses an unknown shard
	if slots != (fsm.Slots{}) && slots != s.Slots() {
		return 0, fsm.Errorf(fsm.Conflict, "shard %d has just been split: see holdfast cluster shards", id)
	}

	answer, err := n.Catalog(ctx, catalog.Call(catalog.OpBeginSplit, catalog.BeginSplit{Shard: id, Epoch: s.Epoch, Reason: reason}))
	if err != nil {
		return 0, err
	}

	if s, err = catalog.Decode[catalog.Shard](answer); err != nil {
		return 0, err
	}

	child = s.Split.Child
	err = n.awaitTopology(ctx, func() bool {
		t := n.recorded.Load()
		return t != nil && hasShard(t, child)
	})
	if err != nil {
		return child, fmt.Errorf("the split of shard %d has begun, but has not finished yet: %w", id, err)
	}
	return child, nil
}

// reconcileSplit takes the next step of the split of a shard that this node leads. Only the shard's state says how far
// the split is, so any later leader can continue.
func (n *Node) reconcileSplit(g *shard.Group, s *catalog.Shard) {
	d := fsm.Division{Child: s.Split.Child, Whole: s.Slots(), At: s.Split.At}
	if !g.Applied().Half.Slots().Covers(d.Whole) {
		return
	}

	ctx, cancel := context.WithTimeout(n.ctx, changeTimeout)
	defer cancel()

	if err := g.Split(ctx, d); err != nil && !errors.Is(err, shard.ErrSplitLater) {
		n.log.Info("a split failed and will be tried again", "shard", s.ID, "error", err)
	}
}

// finishSplit records a child that this node leads. A leader has committed an entry, so a majority has the child's state.
func (n *Node) finishSplit(t *catalog.Topology, child uint32) {
	for i := range t.Shards {
		if s := &t.Shards[i]; s.Split != nil && s.Split.Child == child {
			plan(n, catalog.OpFinishSplit, catalog.FinishSplit{Shard: s.ID, Child: child})
		}
	}
}

// prepareReplicas divides the node's memory among the shards, and prepares the replicas that are about to split.
func (n *Node) prepareReplicas(t *catalog.Topology) {
	members := n.members()
	shards := n.shards()
	for i := range t.Shards {
		s := &t.Shards[i]
		m := members[s.ID]
		if m == nil {
			continue
		}

		if m.shards != shards {
			m.shards = shards
			m.SetBudget(n.budget(shards))
		}

		if s.Split != nil && m.prepared != s.Split.Child {
			m.prepared = s.Split.Child
			m.PrepareSplit()
		}
	}
}

// childBeats is how many heartbeat timeouts a node waits for its own replica of a parent to apply a split. Then it opens
// the child empty, so that it can vote and receive a snapshot.
const childBeats = 3

// awaitsParent reports whether a replica should stay closed, because this node may soon have its state without a copy.
func (n *Node) awaitsParent(s *catalog.Shard, replicaID string) bool {
	parent, ok := n.Group(s.Parent)
	if s.Parent == 0 || !ok || parent.ReplicaID() != replicaID || !parent.Applied().Half.Slots().Has(s.First) {
		delete(n.awaited, s.ID)
		return false
	}

	if n.awaited[s.ID].IsZero() {
		n.awaited[s.ID] = time.Now()
	}
	return time.Since(n.awaited[s.ID]) < childBeats*cmp.Or(n.cfg.Timing.Heartbeat, time.Second)
}

// children implements shard.Children for a replica. Its children have the same replica id.
type children struct {
	n           *Node
	parent, gen uint32
}

func (c children) Saw(h fsm.Half) { c.n.sawSplit(h) }

func (c children) Replicated(h fsm.Half) bool {
	g, ok := c.n.Group(h.Child)
	return (ok && g.Applied().Index > h.Index) || hasShard(c.n.recorded.Load(), h.Child)
}

func (c children) Reserve(child uint32) (release func(), _ error) {
	n := c.n
	unlock := n.replicaLocks.lock(child)

	s, recorded := shardOf(n.recorded.Load(), child)
	if recorded && n.mine(&s) != catalog.ReplicaID(n.ID(), c.gen) {
		unlock()
		return nil, nil
	}

	if empty, err := n.closeIfEmpty(child); !empty || err != nil {
		unlock()
		n.wake()
		return nil, err
	}

	return func() {
		go func() { // Close waits for the lock
			defer unlock()
			if err := c.open(child); err != nil {
				n.cfg.OnFatal(err)
			}
		}()
	}, nil
}

func (c children) open(child uint32) error {
	if err := c.n.openGroup(child, c.gen, false); err != nil {
		return err
	}

	g, open := c.n.Group(child)
	if parent, ok := c.n.Group(c.parent); open && ok && parent.IsLeader() {
		return g.Campaign()
	}
	return nil
}

// closeIfEmpty reports whether this node has no state of a group, and closes such a replica. Its term and vote remain.
// The caller has the group's lock.
func (n *Node) closeIfEmpty(group uint32) (bool, error) {
	if m := n.members()[group]; m != nil {
		if m.Applied().Index > 0 {
			return false, nil
		}

		n.mu.Lock()
		delete(n.groups, group)
		n.mu.Unlock()

		if err := errors.Join(m.Close(), m.log.Close()); err != nil {
			return false, err
		}
	}

	view := n.state.Shard(group).View() // a snapshot may have arrived just now
	defer view.Close()
	applied, err := fsm.ReadApplied(view)
	return applied.Index == 0, err
}
