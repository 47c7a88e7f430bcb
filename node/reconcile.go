package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/node/shard"
)

const (
	reconcileEvery = time.Second
	// pausePerShard is the pause after a round, per shard of the cluster. Every catalog change triggers a round, and a round
	// visits all shards; the pause keeps the fraction of time spent in rounds independent of the cluster's size.
	pausePerShard = 250 * time.Microsecond
	// changeTimeout limits one change to a group.
	changeTimeout = 10 * time.Second
	// promoteLag is how many entries a learner may be behind when it becomes a voter.
	promoteLag = 256
	// slowResponse is the response time at which a peer is skipped for the rest of the round.
	slowResponse = 500 * time.Millisecond
	// settleBeats is how long a new leader waits before it hands over to the preferred node, in heartbeat timeouts.
	settleBeats = 5
)

// ErrRemoved is passed to Config.OnFatal when the node has been removed from its cluster. The node learns that from its own copy of the
// catalog or, if the copy is stale, from a peer.
var ErrRemoved = errors.New("this node was removed from its cluster: to use the machine again, start with an empty data directory and --join")

var errNoSuccessor = errors.New("no other voter is ready to lead")

// reconciler does this node's part in moving the cluster towards the desired state in the catalog. In each round it opens and deletes
// local replicas, and makes at most one change to the Raft configuration of each group that the node leads. On the catalog's leader
// it also plans which node gets which replica. Every step is idempotent, so any node can crash at any time.
//
// The reconciler runs in one goroutine, which owns slow and planned.
type reconciler struct {
	ctx       context.Context // the node's lifetime
	log       *slog.Logger
	self      string // node ID
	heartbeat time.Duration
	wakeups   sleep.Wakeup

	members interface {
		alive(nodeID string) bool
		update(*catalog.Topology)
		view() placement.View
	}
	replicas interface {
		all() map[uint32]*localReplica
		converge(*catalog.Topology)
		handOver(context.Context)
	}
	refreshTopology func() (changed bool)
	recorded        topologyFunc
	notifyWatchers  func(context.Context) error
	leaderOf        func(group uint32) (nodeID string)
	nextLeader      func(*shard.Group, *placement.LeaderBalancer, slowPeers) (replicaID string, ok bool)
	caughtUp        func(ctx context.Context, g *shard.Group, replicaID string) bool
	commandAndWait  func(context.Context, ...fsm.Call) error
	fatal           func(error)

	slow    slowPeers
	planned []fsm.Call // catalog commands to send at the end of the round
}

// run performs a round every reconcileEvery and after each wakeup, until the node stops.
func (r *reconciler) run() {
	tick := time.NewTimer(sleep.UntilTick(reconcileEvery))
	defer tick.Stop()

	var restUntil time.Time                // when the pause after the last round ends
	ledSince := make(map[uint32]time.Time) // when this node became the leader of each group
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-r.wakeups:
		case <-tick.C:
			tick.Reset(sleep.UntilTick(reconcileEvery))
		}

		if sleep.For(r.ctx, time.Until(restUntil)) != nil {
			return
		}
		if r.refreshTopology() {
			_ = r.notifyWatchers(r.ctx) // fails only if the node closes
		}

		t := r.recorded()
		if t == nil {
			continue
		}

		if self, ok := t.Node(r.self); ok && self.State == catalog.Removed {
			r.replicas.handOver(r.ctx)
			r.fatal(ErrRemoved)
			return
		}

		r.members.update(t)
		r.replicas.converge(t)
		r.reconcileGroups(t, ledSince)
		restUntil = time.Now().Add(time.Duration(len(t.Shards)) * pausePerShard)
	}
}

// reconcileGroups takes the next step for each group that this node leads, and updates ledSince.
func (r *reconciler) reconcileGroups(t *catalog.Topology, ledSince map[uint32]time.Time) {
	defer r.flushPlanned()
	leadership := placement.NewLeaderBalancer(t, r.self, r.leaderOf)
	clear(r.slow)

	for group, m := range r.replicas.all() {
		if !m.IsLeader() {
			delete(ledSince, group)
			continue
		}

		if ledSince[group].IsZero() {
			ledSince[group] = time.Now()
		}

		// Acting on an uncommitted Raft configuration could make the catalog forget a replica that still has a vote.
		if !m.ConfigCommitted() {
			continue
		}

		mayHandOver := time.Since(ledSince[group]) > settleBeats*r.heartbeat
		if group == catalogGroup {
			r.reconcileCatalog(m.Group, t)
			if mayHandOver {
				r.balanceLeadership(m.Group, leadership)
			}
		} else if s, ok := t.Shard(group); ok {
			r.reconcileShard(m.Group, &s, leadership, mayHandOver)
		} else {
			r.finishSplit(t, group)
		}
	}
}

// asGroup converts a Raft group that this node leads into the placement.Group that the planner uses.
func (r *reconciler) asGroup(g *shard.Group) placement.Group {
	members := make(map[string]bool)
	for _, m := range g.Members() {
		members[m.ReplicaID] = m.Voter
	}

	return placement.Group{
		Self: g.ReplicaID(), Members: members, Alive: r.members.alive,
		CaughtUp: func(replica string) bool {
			node := catalog.NodeOf(replica)
			return r.members.alive(node) && r.slow.check(node, func() bool { return r.caughtUp(r.ctx, g, replica) })
		},
	}
}

// reconcileCatalog takes the next step for the catalog's own group, activates nodes that have caught up, and queues the replica moves
// that package placement plans.
func (r *reconciler) reconcileCatalog(g *shard.Group, t *catalog.Topology) {
	v := r.members.view()
	group := r.asGroup(g)
	if change, ok := placement.NextCatalogChange(t, v, group); ok {
		r.apply(g, nil, change)
	}

	for _, node := range t.Nodes {
		if node.State != catalog.Joining {
			continue
		}

		switch {
		case placement.JoinTimedOut(v, node.ID):
			r.plan(catalog.OpSetNode, catalog.SetNode{Node: node.ID, State: catalog.Removed, Reason: "it went away before it had joined"})
		case group.CaughtUp(catalog.ReplicaID(node.ID, 1)):
			r.plan(catalog.OpSetNode, catalog.SetNode{Node: node.ID, State: catalog.Active, Reason: "it has the catalog"})
		}
	}

	for _, step := range placement.Plan(t, v) {
		if step.Remove {
			r.plan(catalog.OpSetReplica, catalog.SetReplica{
				Shard: step.Shard, Epoch: step.Epoch, Node: step.Node, Role: catalog.Leaving, Reason: step.Reason,
			})
		} else {
			r.plan(catalog.OpAddReplica, catalog.AddReplica{
				Shard: step.Shard, Epoch: step.Epoch, Node: step.Node, Instead: step.Replaces, Reason: step.Reason,
			})
		}
	}
}

// reconcileShard takes the next step for a shard that this node leads.
func (r *reconciler) reconcileShard(g *shard.Group, s *catalog.Shard, leadership *placement.LeaderBalancer, mayHandOver bool) {
	if change, ok := placement.NextChange(s, r.asGroup(g)); ok {
		r.apply(g, s, change)
		return
	}

	if s.Split != nil {
		r.reconcileSplit(g, s)
		return
	}

	if mayHandOver { // the replicas are as planned, so leadership can move
		r.balanceLeadership(g, leadership)
	}
}

// reconcileSplit proposes the split entry to a parent that this node leads, unless the parent has already applied it. The progress of
// a split is stored only in the shard's state, so any later leader can continue.
func (r *reconciler) reconcileSplit(g *shard.Group, s *catalog.Shard) {
	d := fsm.SplitSpec{Child: s.Split.Child, Whole: s.Slots(), At: s.Split.At}
	if !g.Applied().LastSplit.Slots().Covers(d.Whole) {
		return
	}

	ctx, cancel := context.WithTimeout(r.ctx, changeTimeout)
	defer cancel()

	if err := g.Split(ctx, d); err != nil && !errors.Is(err, shard.ErrSplitBlocked) {
		r.log.Info("a split failed and will be tried again", "shard", s.ID, "error", err)
	}
}

// finishSplit marks a split as finished in the catalog once this node leads the child shard. That is safe because a leader has
// committed an entry, so a quorum has the child's state.
func (r *reconciler) finishSplit(t *catalog.Topology, child uint32) {
	for i := range t.Shards {
		if s := &t.Shards[i]; s.Split != nil && s.Split.Child == child {
			r.plan(catalog.OpFinishSplit, catalog.FinishSplit{Shard: s.ID, Child: child})
		}
	}
}

// balanceLeadership transfers a group that this node leads to a better leader, if there is one.
func (r *reconciler) balanceLeadership(g *shard.Group, leadership *placement.LeaderBalancer) {
	successor, ok := r.nextLeader(g, leadership, r.slow)
	if !ok {
		return
	}

	r.change("hand leadership to the preferred node", func(ctx context.Context) error {
		err := g.TransferLeadership(ctx, successor)
		if err == nil && g.ID() != catalogGroup {
			leadership.RecordTransfer(catalog.NodeOf(successor))
		}
		return err
	})
}

// apply makes one change to a group. s is nil for the catalog.
func (r *reconciler) apply(g *shard.Group, s *catalog.Shard, c placement.Change) {
	if c.Action == placement.UpdateCatalog {
		r.plan(catalog.OpSetReplica, catalog.SetReplica{Shard: s.ID, Epoch: s.Epoch, Node: c.Node, Role: c.Role})
		return
	}
	r.change(string(c.Action), func(ctx context.Context) error { return applyChange(ctx, g, c) })
}

// applyChange changes the Raft configuration or the leader of a group.
func applyChange(ctx context.Context, g *shard.Group, c placement.Change) error {
	switch c.Action {
	case placement.AddLearner:
		return g.AddLearner(ctx, c.Replica)
	case placement.Promote:
		return g.Promote(ctx, c.Replica)
	case placement.Demote:
		return g.Demote(ctx, c.Replica)
	case placement.Remove:
		return g.Remove(ctx, c.Replica)
	case placement.TransferLeadership:
		if g.TransferToBestVoter(ctx) {
			g.ForceElection("this replica must give up leadership, but no voter took it in this term")
			return nil
		}

		if g.IsLeader() {
			return errNoSuccessor
		}
		return nil
	}

	return fmt.Errorf("unknown action %q", c.Action)
}

// plan queues a catalog command until the end of the round.
func (r *reconciler) plan(op uint8, args any) { r.planned = append(r.planned, catalog.Call(op, args)) }

// flushPlanned executes the catalog commands of a round. It batches them, because every node must store and apply each catalog entry.
func (r *reconciler) flushPlanned() {
	for calls := range slices.Chunk(r.planned, fsm.MaxOps) {
		r.change("record a plan", func(ctx context.Context) error { return r.commandAndWait(ctx, calls...) })
	}
	r.planned = nil
}

// change runs one step with a timeout. Failures are only logged, because a later round retries the step.
func (r *reconciler) change(what string, do func(ctx context.Context) error) {
	ctx, cancel := context.WithTimeout(r.ctx, changeTimeout)
	defer cancel()

	err := do(ctx)
	switch {
	case err == nil:
		r.wakeups.Signal() // there may be another step
	case r.ctx.Err() == nil:
		r.log.Info("a change failed and will be tried again", "change", what, "error", err)
	}
}

// slowPeers is the set of nodes that responded slowly in the current round.
type slowPeers map[string]bool

// check returns the result of probe, which calls the given node. If that node has already been slow in this round, check returns false
// without probing: otherwise the round could wait for the same node once for each of hundreds of groups.
func (s slowPeers) check(nodeID string, probe func() bool) bool {
	if s[nodeID] {
		return false
	}

	begin := time.Now()
	ok := probe()
	s[nodeID] = time.Since(begin) >= slowResponse
	return ok
}
