package servetest

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Shard returns a shard, or nil. Unlike the Shards map, it is safe to use concurrently with a split.
func (c *Cluster) Shard(id uint32) *Shard {
	s, _ := c.shards.Load(id)
	shard, _ := s.(*Shard)
	return shard
}

// Split splits a shard in the middle of its slots and returns the child's ID. The node's topology stays stale until a call
// gets fsm.Moved and refreshes it, or the test calls PublishTopology.
func (c *Cluster) Split(shard uint32) (child uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.Shards[shard].halve()
}

// SplitAt is like Split, but the child gets the slots whose number is at least at.
func (c *Cluster) SplitAt(shard uint32, at uint16) (child uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.Shards[shard].split(at)
}

// SplitAll is like Split, for every shard.
func (c *Cluster) SplitAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range uint32(len(c.Shards)) {
		c.Shards[i+1].halve()
	}
}

func (s *Shard) halve() uint32 { return s.split(s.slots.First + (s.slots.Last-s.slots.First)/2 + 1) }

// split applies a split. The caller holds the cluster's mutex.
func (s *Shard) split(at uint16) (child uint32) {
	child = uint32(len(s.Shards) + 1)
	out := s.apply(&fsm.Entry{Kind: fsm.Split, Time: Now(), Split: fsm.SplitSpec{Child: child, Whole: s.slots, At: at}})
	if err := s.Machine.Reload(); err != nil || !out.Split { // reload, because the machine still sees the store as before the split
		s.t.Fatalf("shard %d did not split at slot %d: %v", s.ID, at, err)
	}

	s.addShard(child, fsm.SlotRange{First: at, Last: s.slots.Last}, s.registry, s.Store.Child)
	s.Shards[child].parent = s.ID
	s.slots.Last = at - 1

	for f := range s.watchers {
		(*f)(out.Index, out.Time, nil)
	}
	return child
}

// Topology returns the node's view of the topology, which is InitialTopology until the node learns of a split.
func (c *Cluster) Topology() *catalog.Topology {
	if t := c.topology.Load(); t != nil {
		return t
	}
	return c.InitialTopology
}

// SetTopology replaces the node's topology. Setting an older topology simulates a node that has not yet learned of the latest
// splits.
func (c *Cluster) SetTopology(t *catalog.Topology) { c.topology.Store(t) }

// PublishTopology makes the node's topology show all splits.
func (c *Cluster) PublishTopology() {
	c.mu.Lock()
	t := *c.Topology()
	t.Shards = slices.Clone(t.Shards)
	for len(t.Shards) < len(c.Shards) {
		t.Shards = append(t.Shards, catalog.Shard{ID: uint32(len(t.Shards) + 1), Replicas: t.Shards[0].Replicas})
		t.Cluster.Shards++
		t.Cluster.Epoch++
	}

	for i := range t.Shards {
		s := &t.Shards[i]
		actual := c.Shards[s.ID]
		s.First = actual.slots.First
		s.Last = actual.slots.Last
		s.Parent = actual.parent
	}

	c.topology.Store(&t)
	c.mu.Unlock()
	c.notify()
}

// CatchUp calls PublishTopology if the group has split.
func (c *Cluster) CatchUp(_ context.Context, group uint32) error {
	if known, ok := serve.SlotsOf(c, group); !ok || !c.Shard(group).Machine.Applied().LastSplit.Slots().Covers(known) {
		c.PublishTopology()
	}
	return nil
}

// stepHook is a callback registered with BeforeStep.
type stepHook struct {
	remainingSteps atomic.Int64
	run            func(shard uint32)
}

// BeforeStep arranges for f to be called once, just before the n-th step from now, counting from 1. A step is a frame or a
// linearizable query reaching its shard. f replaces any earlier callback. fired reports whether that step was reached.
func (c *Cluster) BeforeStep(n int, f func(shard uint32)) (fired func() bool) {
	h := &stepHook{run: f}
	h.remainingSteps.Store(int64(n))
	c.hook.Store(h)
	return func() bool { return h.remainingSteps.Load() <= 0 }
}

// SplitBefore calls SplitAll before the n-th step from now; see BeforeStep.
func (c *Cluster) SplitBefore(n int) (fired func() bool) {
	return c.BeforeStep(n, func(uint32) { c.SplitAll() })
}

func (s *Shard) step() {
	if h := s.hook.Load(); h != nil && h.remainingSteps.Add(-1) == 0 {
		h.run(s.ID)
	}
}

// groups implements serve.Groups: it sends calls to a Cluster's groups without forwarding them after a split.
type groups struct{ *Cluster }

func (c *Cluster) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	return serve.Router{Groups: groups{c}}.Do(ctx, group, calls)
}

func (c *Cluster) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	return serve.Router{Groups: groups{c}}.Propose(ctx, group, f)
}

func (c *Cluster) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return serve.Router{Groups: groups{c}}.Query(ctx, group, calls)
}
