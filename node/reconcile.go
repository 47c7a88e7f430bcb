package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/node/shard"
)

// The catalog describes how the cluster should be. Each node does its part in a loop: it opens the replicas that are
// assigned to it, and it changes the Raft configuration of the groups that it leads, one change at a time, until it
// matches the catalog. The catalog's leader also plans which node gets which replica. Every step can be repeated after
// a crash of any node.

const (
	reconcileEvery = time.Second
	// restPerShard is the pause after a round, for each shard of the cluster. A round looks at all shards, and every
	// change of the catalog asks for one. With the pause, the share of time spent on rounds does not grow with the cluster.
	restPerShard = 250 * time.Microsecond
	// changeTimeout limits one change of a group.
	changeTimeout = 10 * time.Second
	// promoteLag is how many entries a learner may be behind when it becomes a voter.
	promoteLag = 256
	// slowAnswer is the response time from which on a node is not asked again in the same round.
	slowAnswer = 500 * time.Millisecond
	// settleBeats is how long a new leader waits before it hands over to the preferred node, in heartbeat timeouts.
	settleBeats = 5
)

// ErrRemoved is the reason why a removed node stops. If its own copy of the catalog is out of date, other nodes tell
// it.
var ErrRemoved = errors.New("this node was removed from its cluster: to use the machine again, start with an empty data directory and --join")

var errNoSuccessor = errors.New("no other voter is ready to lead")

func (n *Node) wake() {
	select {
	case n.poke <- struct{}{}:
	default:
	}
}

func (n *Node) reconcileLoop() {
	tick := time.NewTimer(sleep.UntilTick(reconcileEvery))
	defer tick.Stop()

	var rested time.Time              // when the pause after the last round ends
	led := make(map[uint32]time.Time) // since when this node leads each group
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.poke:
		case <-tick.C:
			tick.Reset(sleep.UntilTick(reconcileEvery))
		}

		if sleep.For(n.ctx, time.Until(rested)) != nil {
			return
		}
		if n.readTopology() {
			_ = n.watchers.NotifyAndWait(n.ctx) // fails only if the node closes
		}

		t := n.recorded.Load()
		if t == nil {
			continue
		}

		if self, ok := t.Node(n.ID()); ok && self.State == catalog.Removed {
			n.HandOver(n.ctx)
			n.cfg.OnFatal(ErrRemoved)
			return
		}

		n.gossip.SetKnown(gossipAddrs(t, n.ID()))
		n.absences.look(t, n.alive)
		n.removeUnassigned(t)
		n.openAssigned(t)
		n.prepareReplicas(t)
		n.reconcileGroups(t, led)
		rested = time.Now().Add(time.Duration(len(t.Shards)) * restPerShard)
	}
}

// reconcileGroups takes the next step for each group that this node leads, and updates led.
func (n *Node) reconcileGroups(t *catalog.Topology, led map[uint32]time.Time) {
	defer n.recordAll()
	leadership := placement.NewLeadership(t, n.ID(), n.router.leads)
	clear(n.slow)

	for group, m := range n.members() {
		if !m.IsLeader() {
			delete(led, group)
			continue
		}

		if led[group].IsZero() {
			led[group] = time.Now()
		}
		if !m.Settled() { // otherwise the catalog could forget a replica that still has a vote
			continue
		}

		settled := time.Since(led[group]) > settleBeats*n.heartbeat()
		if group == catalogGroup {
			if n.reconcileCatalog(m.Group, t); settled {
				n.balanceLeadership(m.Group, leadership)
			}
		} else if s, ok := shardOf(t, group); ok {
			n.reconcileShard(m.Group, &s, leadership, settled)
		} else {
			n.finishSplit(t, group)
		}
	}
}

func gossipAddrs(t *catalog.Topology, self string) []string {
	var addrs []string
	for _, node := range t.Nodes {
		if node.ID != self && node.Gossip != "" && node.State != catalog.Removed {
			addrs = append(addrs, node.Gossip)
		}
	}
	return addrs
}

func shardOf(t *catalog.Topology, id uint32) (catalog.Shard, bool) {
	i := slices.IndexFunc(t.Shards, func(s catalog.Shard) bool { return s.ID == id })
	if i < 0 {
		return catalog.Shard{}, false
	}
	return t.Shards[i], true
}

// alive reports whether a node is alive according to gossip.
func (n *Node) alive(id string) bool {
	if id == n.ID() {
		return true
	}
	m, ok := n.gossip.Member(id)
	return ok && m.Alive
}

// asGroup describes a Raft group that this node leads for the placement.
func (n *Node) asGroup(g *shard.Group) placement.Group {
	members := make(map[string]bool)
	for _, m := range g.Members() {
		members[m.ReplicaID] = m.Voter
	}

	return placement.Group{
		Self: g.ReplicaID(), Members: members, Alive: n.alive,
		CaughtUp: func(replica string) bool {
			return n.alive(nodeOf(replica)) && n.ask(nodeOf(replica), func() bool { return n.caughtUp(n.ctx, g, replica) })
		},
	}
}

// ask returns the result of question, which sends a request to the given node. If that node was slow to answer in this
// round, ask returns false instead, because the loop could otherwise wait for the same node in each of hundreds of
// groups.
func (n *Node) ask(nodeID string, question func() bool) bool {
	if n.slow[nodeID] {
		return false
	}

	begin := time.Now()
	yes := question()
	n.slow[nodeID] = time.Since(begin) >= slowAnswer
	return yes
}

// reconcileCatalog takes the next step for the catalog's own group, activates nodes that have joined, and records the
// steps that the placement plans.
func (n *Node) reconcileCatalog(g *shard.Group, t *catalog.Topology) {
	v := n.view()
	group := n.asGroup(g)
	if change, ok := placement.Catalog(t, v, group); ok {
		n.carryOut(g, nil, change)
	}

	for _, node := range t.Nodes {
		if node.State != catalog.Joining {
			continue
		}

		switch {
		case placement.Abandoned(v, node.ID):
			plan(n, catalog.OpSetNode, catalog.SetNode{Node: node.ID, State: catalog.Removed, Reason: "it went away before it had joined"})
		case group.CaughtUp(catalog.ReplicaID(node.ID, 1)):
			plan(n, catalog.OpSetNode, catalog.SetNode{Node: node.ID, State: catalog.Active, Reason: "it has the catalog"})
		}
	}

	for _, step := range placement.Plan(t, v) {
		if step.Leaves {
			plan(n, catalog.OpSetReplica, catalog.SetReplica{Shard: step.Shard, Epoch: step.Epoch, Node: step.Node, Role: catalog.Leaving, Reason: step.Reason})
		} else {
			plan(n, catalog.OpAddReplica, catalog.AddReplica{Shard: step.Shard, Epoch: step.Epoch, Node: step.Node, Instead: step.Instead, Reason: step.Reason})
		}
	}
}

// reconcileShard takes the next step for a shard that this node leads.
func (n *Node) reconcileShard(g *shard.Group, s *catalog.Shard, leadership *placement.Leadership, settled bool) {
	if change, ok := placement.Next(s, n.asGroup(g)); ok {
		n.carryOut(g, s, change)
		return
	}

	if s.Split != nil {
		n.reconcileSplit(g, s)
		return
	}

	if settled { // the replicas are as planned, so leadership can move
		n.balanceLeadership(g, leadership)
	}
}

// carryOut makes one change to a group. s is nil for the catalog.
func (n *Node) carryOut(g *shard.Group, s *catalog.Shard, c placement.Change) {
	if c.Action == placement.Record {
		plan(n, catalog.OpSetReplica, catalog.SetReplica{Shard: s.ID, Epoch: s.Epoch, Node: c.Node, Role: c.Role})
		return
	}
	n.change(string(c.Action), func(ctx context.Context) error { return n.execute(ctx, g, c) })
}

func (n *Node) execute(ctx context.Context, g *shard.Group, c placement.Change) error {
	switch c.Action {
	case placement.AddLearner:
		return g.AddLearner(ctx, c.Replica)
	case placement.Promote:
		return g.Promote(ctx, c.Replica)
	case placement.Demote:
		return g.Demote(ctx, c.Replica)
	case placement.Remove:
		return g.Remove(ctx, c.Replica)
	case placement.HandOver:
		if g.HandOver(ctx) {
			g.EndTerm("this replica must give up leadership, but no voter took it in this term")
			return nil
		}

		if g.IsLeader() {
			return errNoSuccessor
		}
		return nil
	}

	return fmt.Errorf("unknown action %q", c.Action)
}

// plan queues a command for the catalog until the end of the round.
func plan[T any](n *Node, op uint8, v T) { n.planned = append(n.planned, catalog.Call(op, v)) }

// recordAll executes the commands of a round. It sends them together, so that they share log entries, which every node
// has to store and apply.
func (n *Node) recordAll() {
	for calls := range slices.Chunk(n.planned, fsm.MaxOps) {
		n.change("record a plan", func(ctx context.Context) error { return n.commandAndWait(ctx, calls...) })
	}
	n.planned = nil
}

// commandAndWait executes catalog commands and waits until this node's copy includes the results, because the next plan
// depends on them. A refused command does not affect the others.
func (n *Node) commandAndWait(ctx context.Context, calls ...fsm.Call) error {
	out, err := n.gateway.do(ctx, catalogGroup, calls)
	if err != nil {
		return err
	}

	var refused []error
	for _, r := range out.Results {
		if err := r.Err(); err != nil {
			refused = append(refused, err)
		}
	}

	if len(refused) == len(calls) {
		return errors.Join(refused...)
	}

	g, ok := n.Group(catalogGroup)
	if !ok {
		return fsm.ErrClosed
	}
	return errors.Join(append(refused, g.WaitApplied(ctx, out.Index))...)
}

func (n *Node) change(what string, do func(ctx context.Context) error) {
	ctx, cancel := context.WithTimeout(n.ctx, changeTimeout)
	defer cancel()

	err := do(ctx)
	switch {
	case err == nil:
		n.wake() // there may be another step
	case n.ctx.Err() == nil:
		n.log.Info("a change failed and will be tried again", "change", what, "error", err)
	}
}

func nodeOf(replicaID string) string {
	node, _, _ := strings.Cut(replicaID, "/")
	return node
}

// caughtUp reports whether a replica is at most promoteLag entries behind this node's replica.
func (n *Node) caughtUp(ctx context.Context, g *shard.Group, replicaID string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	status, err := n.nodeStatus(ctx, nodeOf(replicaID), g.ID())
	if err != nil {
		return false
	}

	for _, s := range status.Groups {
		if s.ReplicaID == replicaID && s.Group == g.ID() {
			return s.Halted == nil && s.Applied > 0 && s.Applied+promoteLag >= g.Applied().Index
		}
	}
	return false
}
