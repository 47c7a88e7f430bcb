package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// topologyCache holds two versions of the cluster's topology. The recorded one is this node's copy of the catalog, and decides which
// replicas the node keeps. The current one routes requests: it adds the splits that shards have applied but the catalog has not
// recorded yet. Both are immutable snapshots that are read without a lock.
type topologyCache struct {
	ctx context.Context // the node's lifetime
	// catalogView returns a view of the local catalog replica, or false if that replica is closed or empty.
	catalogView func() (kv.View, bool)
	storeLevel  func(level int) error
	syncState   func() error
	changed     func() // must not block
	fatal       func(error)

	refreshing   chan struct{} // semaphore held by refresh
	featureLevel atomic.Int64

	mu               sync.Mutex      // guards unrecorded, and serializes stores to the two pointers
	unrecorded       []fsm.SplitSpec // splits that are missing from recordedTopology, ordered by child
	recordedTopology atomic.Pointer[catalog.Topology]
	currentTopology  atomic.Pointer[catalog.Topology]
}

// current returns the topology for routing, or nil if the node has no copy of the catalog yet.
func (c *topologyCache) current() *catalog.Topology { return c.currentTopology.Load() }

// recorded returns the topology in the local catalog, or nil if the node has no copy yet.
func (c *topologyCache) recorded() *catalog.Topology { return c.recordedTopology.Load() }

// level returns the feature level that all members support. It is fsm.MinLevel until the topology is known.
func (c *topologyCache) level() int { return int(c.featureLevel.Load()) }

// shardCount returns the number of shards in the cluster, and at least 1.
func (c *topologyCache) shardCount() int {
	if t := c.current(); t != nil {
		return max(len(t.Shards), 1)
	}
	return 1
}

// keyOf returns a node's public key according to the local catalog. complete is false if there is no local catalog yet.
func (c *topologyCache) keyOf(id string) (key string, complete bool) {
	t := c.current()
	if t == nil {
		return "", false
	}
	node, _ := t.Node(id)
	return node.Key, true
}

// refresh reads the topology from the local catalog replica and reports whether it has changed.
func (c *topologyCache) refresh() bool {
	c.refreshing <- struct{}{}
	defer func() { <-c.refreshing }()

	if c.ctx.Err() != nil {
		return false
	}

	view, ok := c.catalogView()
	if !ok {
		return false
	}
	defer view.Close()

	old := c.recorded()
	t, found, err := catalog.ReadTopology(catalog.View(view), old)
	if err != nil {
		c.fatal(fmt.Errorf("read the catalog: %w", err))
		return false
	}

	unchanged := old != nil && old.Cluster == t.Cluster
	if !found || unchanged {
		return false
	}

	if t.Level() < fsm.MinLevel {
		c.fatal(fmt.Errorf("the cluster has feature level %d, but this program needs level %d or higher: %s",
			t.Level(), fsm.MinLevel, fsm.AdviceTooOld))
		return false
	}

	if err := c.storeLevel(t.Level()); err != nil {
		c.fatal(err)
		return false
	}

	// The topology must be durable. After a crash the node needs it to find its peers, and only a leader among them can tell
	// it how much of its log is committed.
	if err := c.syncState(); err != nil {
		c.fatal(fmt.Errorf("store the topology: %w", err))
	}

	c.featureLevel.Store(int64(t.Level()))

	c.mu.Lock()
	defer c.mu.Unlock()

	c.recordedTopology.Store(&t)
	c.unrecorded = slices.DeleteFunc(c.unrecorded, func(d fsm.SplitSpec) bool { return t.HasShard(d.Child) })
	c.currentTopology.Store(withSplits(&t, c.unrecorded))
	return true
}

// waitForRefresh waits for a refresh that is in progress.
func (c *topologyCache) waitForRefresh() {
	if c.refreshing != nil { // nil if Open failed early
		c.refreshing <- struct{}{}
		<-c.refreshing
	}
}

// observeSplit adds a split that a shard has applied to the current topology. If this node has missed earlier splits of the same slot
// range, the new split becomes visible only once the local catalog includes them.
func (c *topologyCache) observeSplit(h fsm.SplitState) {
	if h.Index == 0 {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	t := c.recorded()
	if t == nil || t.HasShard(h.Child) || slices.Contains(c.unrecorded, h.SplitSpec) {
		return
	}

	c.unrecorded = append(c.unrecorded, h.SplitSpec)
	slices.SortFunc(c.unrecorded, func(a, b fsm.SplitSpec) int { return cmp.Compare(a.Child, b.Child) })
	c.currentTopology.Store(withSplits(t, c.unrecorded))
	c.changed()
}

// await refreshes the topology until done returns true. It does not rely on the reconciler, which can be busy for seconds.
func (c *topologyCache) await(ctx context.Context, done func() bool) error {
	for backoff := retryBackoff(); !done(); {
		if c.ctx.Err() != nil {
			return fsm.ErrClosed
		}

		if c.refresh() {
			c.changed()
		} else if err := backoff.Sleep(ctx); err != nil {
			return err
		}
	}
	return nil
}

// Topology returns the cluster as this node knows it, or nil if the node has no copy of the catalog yet. The result must not be
// modified. A split can appear here before the catalog records it and changes the epoch. Until then, Shard.Split is set in both parent
// and child.
func (n *Node) Topology() *catalog.Topology { return n.topology.current() }

// ShardOf returns the shard of a routing key. It returns false if the topology is not known yet.
func (n *Node) ShardOf(routingKey string) (uint32, bool) {
	t := n.topology.current()
	if t == nil {
		return 0, false
	}

	slot := routing.Slot(routingKey)
	for i := range t.Shards {
		if s := &t.Shards[i]; slot >= s.First && slot <= s.Last {
			return s.ID, true
		}
	}
	return 0, false
}

// CatchUp waits until Topology shows every split that a shard had applied before the call.
func (n *Node) CatchUp(ctx context.Context, shard uint32) error {
	results, _, err := n.router.query(ctx, shard, []fsm.Call{{Op: fsm.OpSplitState}})
	if err != nil {
		return err
	}

	if err := results[0].Err(); err != nil {
		return err
	}

	lastSplit, err := fsm.DecodeSplitState(results[0].Body)
	if err != nil {
		return err
	}

	n.topology.observeSplit(lastSplit)
	current := func() bool {
		t := n.topology.current()
		return lastSplit.Index == 0 || (t != nil && t.HasShard(lastSplit.Child))
	}
	if err := n.topology.await(ctx, current); err != nil {
		return fmt.Errorf("shard %d has split, and this node's catalog is behind: %w", shard, errors.Join(fsm.ErrNotLeader, err))
	}
	return nil
}

// withSplits returns t with the splits applied. They must be ordered by child.
func withSplits(t *catalog.Topology, splits []fsm.SplitSpec) *catalog.Topology {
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
		parent.Split = &split
		child.Split = &split
		next.Shards[i] = parent
		next.Shards = append(next.Shards, child)
		next.Cluster.Shards++
	}

	slices.SortFunc(next.Shards, func(a, b catalog.Shard) int { return cmp.Compare(a.ID, b.ID) })
	return &next
}

// isRemoved reports whether a node was removed from the cluster. t may be nil.
func isRemoved(t *catalog.Topology, id string) bool {
	if t == nil {
		return false
	}

	node, ok := t.Node(id)
	return ok && node.State == catalog.Removed
}

// otherMembers returns the IDs of the nodes other than self that have finished joining and were not removed. t may be nil.
func otherMembers(t *catalog.Topology, self string) (ids []string) {
	if t != nil {
		for _, node := range t.Nodes {
			if node.ID != self && (node.State == catalog.Active || node.State == catalog.Draining) {
				ids = append(ids, node.ID)
			}
		}
	}
	return ids
}

// replicasOf returns the replicas of a shard. t may be nil.
func replicasOf(t *catalog.Topology, group uint32) []catalog.Replica {
	if t == nil {
		return nil
	}
	s, _ := t.Shard(group)
	return s.Replicas
}

// replicaNodes returns the IDs of the nodes that have a replica of a group. t may be nil.
func replicaNodes(t *catalog.Topology, group uint32) (nodes []string) {
	if t == nil {
		return nil
	}

	if s, ok := t.Shard(group); ok {
		for _, r := range s.Replicas {
			nodes = append(nodes, r.Node)
		}
		return nodes
	}

	for _, node := range t.Members() { // all members have a replica of the catalog
		nodes = append(nodes, node.ID)
	}
	return nodes
}
