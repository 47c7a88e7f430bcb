package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// A node has two topologies. The recorded one is its copy of the catalog, and decides which replicas it keeps. Requests
// use another one, which also has the splits that the node has seen before the catalog recorded them.

// Topology returns the cluster as far as this node knows it, or nil if it has no copy of the catalog yet. A split can
// show before the epoch changes. Until then, Shard.Split is set in both halves.
func (n *Node) Topology() *catalog.Topology { return n.topology.Load() }

// readTopology reads the topology from the local replica of the catalog and reports whether it has changed.
func (n *Node) readTopology() bool {
	n.reading <- struct{}{}
	defer func() { <-n.reading }()

	g, ok := n.Group(catalogGroup)
	if !ok || g.Applied().Index == 0 || n.ctx.Err() != nil {
		return false
	}

	view, err := g.View()
	if err != nil {
		return false // the node is stopping
	}
	defer view.Close()

	old := n.recorded.Load()
	t, found, err := catalog.ReadTopology(catalog.View(view), old)
	if err != nil {
		n.cfg.OnFatal(fmt.Errorf("read the catalog: %w", err))
		return false
	}

	if !found || (old != nil && old.Cluster == t.Cluster) {
		return false
	}

	if t.Level() < fsm.MinLevel {
		n.cfg.OnFatal(fmt.Errorf("the cluster has feature level %d, but this program needs level %d or higher: %s", t.Level(), fsm.MinLevel, fsm.AdviceTooOld))
		return false
	}

	if err := n.dir.KeepLevel(t.Level()); err != nil {
		n.cfg.OnFatal(err)
		return false
	}

	// After a crash, the node uses the stored topology to find the others. Only then can a leader tell it how much of
	// its log is committed.
	if err := n.state.Sync(); err != nil {
		n.cfg.OnFatal(fmt.Errorf("store the topology: %w", err))
	}

	n.level.Store(int64(t.Level()))
	n.splits.Lock()
	defer n.splits.Unlock()

	n.recorded.Store(&t)
	n.splits.seen = slices.DeleteFunc(n.splits.seen, func(d fsm.Division) bool { return hasShard(&t, d.Child) })
	n.topology.Store(withSplits(&t, n.splits.seen))
	return true
}

func hasShard(t *catalog.Topology, id uint32) bool {
	_, ok := shardOf(t, id)
	return ok
}

// sawSplit makes Topology show a split that a shard has applied. If this node has missed earlier splits of these
// slots, that takes until its catalog has them.
func (n *Node) sawSplit(h fsm.Half) {
	if h.Index == 0 {
		return
	}

	n.splits.Lock()
	defer n.splits.Unlock()

	t := n.recorded.Load()
	if t == nil || hasShard(t, h.Child) || slices.Contains(n.splits.seen, h.Division) {
		return
	}

	n.splits.seen = append(n.splits.seen, h.Division)
	slices.SortFunc(n.splits.seen, func(a, b fsm.Division) int { return cmp.Compare(a.Child, b.Child) })
	n.topology.Store(withSplits(t, n.splits.seen))
	n.catalogApplied(fsm.Applied{})
}

// withSplits returns t after the splits, which are ordered by child.
func withSplits(t *catalog.Topology, splits []fsm.Division) *catalog.Topology {
	if len(splits) == 0 {
		return t
	}

	next := *t
	next.Shards = slices.Clone(t.Shards)
	for _, d := range splits {
		i := slices.IndexFunc(next.Shards, func(s catalog.Shard) bool { return s.Slots() == d.Whole })
		if i < 0 {
			continue
		}

		split := catalog.Split{Child: d.Child, At: d.At}
		parent, child := next.Shards[i].Halves(split)
		parent.Split, child.Split = &split, &split
		next.Shards[i] = parent
		next.Shards = append(next.Shards, child)
		next.Cluster.Shards++
	}

	slices.SortFunc(next.Shards, func(a, b catalog.Shard) int { return cmp.Compare(a.ID, b.ID) })
	return &next
}

// CatchUp waits until Topology shows every split that a shard had applied before the call.
func (n *Node) CatchUp(ctx context.Context, shard uint32) error {
	results, _, err := n.router.query(ctx, shard, []fsm.Call{{Op: fsm.OpHalf}})
	if err != nil {
		return err
	}

	if err := results[0].Err(); err != nil {
		return err
	}

	half, err := fsm.DecodeHalf(results[0].Body)
	if err != nil {
		return err
	}

	n.sawSplit(half)
	current := func() bool {
		t := n.topology.Load()
		return half.Index == 0 || (t != nil && hasShard(t, half.Child))
	}
	if err := n.awaitTopology(ctx, current); err != nil {
		return fmt.Errorf("shard %d has split, and this node's catalog is behind: %w", shard, errors.Join(fsm.ErrNotLeader, err))
	}
	return nil
}

// awaitTopology reads the catalog until done returns true. The reconcile loop can be busy for seconds.
func (n *Node) awaitTopology(ctx context.Context, done func() bool) error {
	for pause := retryMin; !done(); pause = min(2*pause, retryMax) {
		if n.ctx.Err() != nil {
			return fsm.ErrClosed
		}

		if n.readTopology() {
			n.catalogApplied(fsm.Applied{})
		} else if err := sleep.Jittered(ctx, pause); err != nil {
			return err
		}
	}
	return nil
}
