package placement

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// planner holds the state of one planning round.
type planner struct {
	topology     *catalog.Topology
	view         View
	dispositions map[string]disposition
	load         map[string]int // number of replicas on each node, excluding leaving replicas
	nodes        map[string]*catalog.Node
	incoming     map[string]int      // number of learners on each node
	eligible     map[string][]string // nodes that can receive replicas, by zone
	sorted       bool                // eligible is ordered by load, then by id
	steps        []catalog.Step
	changeBudget int  // how many more shards may begin to change
	moving       int  // number of shards whose replicas are changing
	allAlive     bool // all nodes with replicas are alive
}

// Plan returns the next steps, at most one for each shard. A shard's next step waits until the previous one is
// complete.
func Plan(t *catalog.Topology, v View) []catalog.Step {
	p := planner{topology: t, view: v, dispositions: dispositions(t, v), load: make(map[string]int), allAlive: true}
	p.nodes = nodesByID(t)
	p.incoming = make(map[string]int)

	p.eligible = make(map[string][]string)
	eligibleCount := 0
	for i := range t.Nodes {
		if n := &t.Nodes[i]; n.State == catalog.Active && v.alive(n.ID) && !v.DiskFull[n.ID] {
			p.eligible[n.Zone] = append(p.eligible[n.Zone], n.ID)
			eligibleCount++
		}
	}

	for i := range t.Shards {
		changing := false
		for _, r := range t.Shards[i].Replicas {
			if r.Role != catalog.Leaving {
				p.load[r.Node]++
			}
			if r.Role == catalog.Learner {
				p.incoming[r.Node]++
			}

			changing = changing || r.Role != catalog.Voter
			p.allAlive = p.allAlive && v.alive(r.Node)
		}

		if changing {
			p.moving++
		}
	}

	p.changeBudget = min(max(maxIncomingPerNode, eligibleCount), maxChanges) - p.moving
	for i := range t.Shards {
		p.planShard(&t.Shards[i])
	}

	// Repairs take priority: rebalance only if there is nothing else to do.
	if p.allAlive && len(p.steps) == 0 {
		p.balance(eligibleCount)
	}
	return p.steps
}

func nodesByID(t *catalog.Topology) map[string]*catalog.Node {
	nodes := make(map[string]*catalog.Node, len(t.Nodes))
	for i := range t.Nodes {
		nodes[t.Nodes[i].ID] = &t.Nodes[i]
	}
	return nodes
}

func (p *planner) zone(node string) string {
	if n := p.nodes[node]; n != nil {
		return n.Zone
	}
	return ""
}

func (p *planner) addLoad(node string, replicas int) {
	p.load[node] += replicas
	p.sorted = false
}

// mayAdd reports whether a node may begin to receive another replica.
func (p *planner) mayAdd(node string) bool {
	return p.changeBudget > 0 && p.incoming[node] < maxIncomingPerNode
}

// planRemoval plans the removal of a node's replica, unless the remaining voters would lack a quorum.
func (p *planner) planRemoval(s *catalog.Shard, node, format string, args ...any) {
	if !hasQuorumWithout(s, p.view, node) {
		return
	}
	p.addLoad(node, -1)
	p.steps = append(p.steps, catalog.Step{Shard: s.ID, Epoch: s.Epoch, Node: node, Remove: true, Reason: fmt.Sprintf(format, args...)})
}

// planAddition plans a new replica on a node. instead is the dead node whose replica it replaces, or "".
func (p *planner) planAddition(s *catalog.Shard, node, instead, format string, args ...any) {
	p.changeBudget--
	p.incoming[node]++
	p.addLoad(node, 1)
	p.steps = append(p.steps, catalog.Step{Shard: s.ID, Epoch: s.Epoch, Node: node, Replaces: instead, Reason: fmt.Sprintf(format, args...)})
}

// hasQuorumWithout reports whether a majority of the shard's voters is alive, not counting the replica on the given node.
func hasQuorumWithout(s *catalog.Shard, v View, without string) bool {
	voters := 0
	alive := 0
	for _, r := range s.Replicas {
		if r.Node == without || r.Role != catalog.Voter {
			continue
		}
		voters++
		if v.alive(r.Node) {
			alive++
		}
	}
	return alive*2 > voters
}

func (p *planner) name(node string) string { return p.topology.NodeName(node) }

// planShard plans the next step for a shard. It removes an unreachable learner, replaces a lost replica, adds a missing
// replica or removes a surplus one.
func (p *planner) planShard(s *catalog.Shard) {
	if s.Split != nil {
		return
	}

	worst := -1 // index of the replica that most urgently needs a replacement
	hasLearner := false
	for i, r := range s.Replicas {
		switch {
		case r.Role == catalog.Leaving:
			return
		case r.Role == catalog.Learner:
			hasLearner = true
			switch n, _ := p.topology.Node(r.Node); {
			case n.State != catalog.Active:
				p.planRemoval(s, r.Node, "%s %s", p.name(r.Node), p.reasonFor(n))
				return
			case p.view.DownFor[r.Node] >= learnerTimeout:
				p.planRemoval(s, r.Node, "%s went away before it had caught up", p.name(r.Node))
				return
			}
		case p.dispositions[r.Node] != nodeStays && (worst < 0 || p.dispositions[r.Node] > p.dispositions[s.Replicas[worst].Node]):
			worst = i
		}
	}

	want := p.topology.Cluster.Replicas
	switch {
	case hasLearner:
	case len(s.Replicas) > want:
		p.trim(s)
	case worst >= 0:
		p.replace(s, s.Replicas[worst].Node)
	case len(s.Replicas) < want:
		if node, ok := p.pickTarget(s, ""); ok && p.mayAdd(node) {
			p.planAddition(s, node, "", "shard %d has %d of %d replicas", s.ID, len(s.Replicas), want)
		}
	}
}

// trim removes the replica that the shard needs least. It waits while a node is briefly unreachable, because the node may
// be restarting.
func (p *planner) trim(s *catalog.Shard) {
	victim := slices.MaxFunc(s.Replicas, p.removalOrder(s))
	if p.dispositions[victim.Node] == nodeStays {
		for _, r := range s.Replicas {
			if away := p.view.DownFor[r.Node]; away > 0 && away < learnerTimeout {
				return
			}
		}
	}

	p.planRemoval(s, victim.Node, "shard %d has %d replicas and needs %d", s.ID, len(s.Replicas), p.topology.Cluster.Replicas)
}

// removalOrder returns a comparison that orders a shard's replicas from most to least needed. The last one is removed
// first.
func (p *planner) removalOrder(s *catalog.Shard) func(a, b catalog.Replica) int {
	replicasInZone := func(node string) int { return p.countInZone(s, p.zone(node), "") }
	unpinned := func(node string) int {
		if node == s.Leader {
			return 0
		}
		return 1
	}

	return func(a, b catalog.Replica) int {
		return cmp.Or(
			cmp.Compare(p.dispositions[a.Node], p.dispositions[b.Node]), cmp.Compare(p.view.DownFor[a.Node], p.view.DownFor[b.Node]),
			cmp.Compare(replicasInZone(a.Node), replicasInZone(b.Node)), cmp.Compare(unpinned(a.Node), unpinned(b.Node)),
			cmp.Compare(p.load[a.Node], p.load[b.Node]), cmp.Compare(a.Gen, b.Gen),
		)
	}
}

// replace adds a replacement for a replica whose node is lost or draining. If no other node is available, the
// replica is kept, unless its node was removed from the cluster.
func (p *planner) replace(s *catalog.Shard, node string) {
	n, _ := p.topology.Node(node)
	target, ok := p.pickTarget(s, node)
	switch {
	case ok && p.mayAdd(target):
		instead := ""
		if !p.view.alive(node) {
			instead = node
		}
		p.planAddition(s, target, instead, "%s %s", p.name(node), p.reasonFor(n))
	case !ok && n.State == catalog.Removed:
		p.planRemoval(s, node, "%s was removed, and no other node is free", p.name(node))
	}
}

// reasonFor describes why a node's replicas must move, as the end of a sentence that begins with the node's name.
func (p *planner) reasonFor(n catalog.Node) string {
	switch n.State {
	case catalog.Removed:
		return "was removed"
	case catalog.Draining:
		return "is draining"
	}
	return fmt.Sprintf("is away for more than %v", RepairAfter(&p.topology.Cluster))
}

// countInZone returns the number of a shard's replicas in a zone, excluding the one on the node whose id is passed as without.
func (p *planner) countInZone(s *catalog.Shard, zone, without string) (count int) {
	for _, r := range s.Replicas {
		if r.Node != without && p.zone(r.Node) == zone {
			count++
		}
	}
	return count
}

// pickTarget picks the node for a shard's next replica among the live nodes with free disk space. It prefers the zone with the
// fewest replicas of the shard, then the node with the fewest replicas overall, then the smallest id.
func (p *planner) pickTarget(s *catalog.Shard, without string) (string, bool) {
	byLoad := func(a, b string) int { return cmp.Or(cmp.Compare(p.load[a], p.load[b]), cmp.Compare(a, b)) }
	best := ""
	fewest := 0
	for zone, nodes := range p.eligible {
		if !p.sorted {
			slices.SortFunc(nodes, byLoad)
		}

		i := slices.IndexFunc(nodes, func(node string) bool {
			_, has := s.ReplicaOn(node)
			return !has
		})
		if i < 0 {
			continue
		}

		if count := p.countInZone(s, zone, without); best == "" || cmp.Or(cmp.Compare(count, fewest), byLoad(nodes[i], best)) < 0 {
			best = nodes[i]
			fewest = count
		}
	}

	p.sorted = true
	return best, best != ""
}

// balance moves a replica if the target node has at least two replicas fewer than the source, or if the target zone has
// fewer replicas of the shard than the rest of the source's zone. A move adds the new replica first; trim removes the surplus one
// in a later round.
func (p *planner) balance(eligibleCount int) {
	want := p.topology.Cluster.Replicas
	var idle []*catalog.Shard
	for i := range p.topology.Shards {
		s := &p.topology.Shards[i]
		switch {
		case s.Split != nil, hasRole(s, catalog.Leaving):
		case len(s.Replicas) > want: // a move is under way: subtract the surplus replica from its node's load now
			p.addLoad(slices.MaxFunc(s.Replicas, p.removalOrder(s)).Node, -1)
		case len(s.Replicas) == want && !hasRole(s, catalog.Learner):
			idle = append(idle, s)
		}
	}

	// Take replicas from nodes above the mean first. A node at or below the mean would need a replica back later.
	limit := min(max(maxMovesPerNode, eligibleCount/2), maxChanges)
	for _, minLoad := range []int{len(p.topology.Shards) * want / max(eligibleCount, 1), 0} {
		for _, s := range idle {
			if p.moving < limit {
				p.move(s, minLoad)
			}
		}

		if p.moving > 0 {
			return
		}
	}
}

func hasRole(s *catalog.Shard, role catalog.Role) bool {
	return slices.ContainsFunc(s.Replicas, func(r catalog.Replica) bool { return r.Role == role })
}

// move starts to move a replica of a shard if that improves the balance. A node with at most minLoad replicas loses one
// only to improve the spread over zones.
func (p *planner) move(s *catalog.Shard, minLoad int) {
	first := slices.MaxFunc(s.Replicas, p.removalOrder(s)).Node
	if to, ok := p.pickTarget(s, first); !ok || p.moveIfBetter(s, first, to, minLoad) {
		return
	}

	// The first candidate may be on the only node of its zone, and so cannot move. Try moves within each of the other zones.
	for _, r := range s.Replicas {
		if zone := p.zone(r.Node); zone != p.zone(first) {
			if to, _ := p.pickTarget(s, r.Node); p.zone(to) == zone && p.moveIfBetter(s, r.Node, to, minLoad) {
				return
			}
		}
	}
}

// moveIfBetter plans a move between two nodes if it is an improvement, and reports whether it did.
func (p *planner) moveIfBetter(s *catalog.Shard, from, to string, minLoad int) bool {
	if p.incoming[to] >= maxMovesPerNode {
		return false
	}

	switch old, next := p.countInZone(s, p.zone(from), from), p.countInZone(s, p.zone(to), from); {
	case next < old:
		p.planAddition(s, to, "", "zone %q has no replica of shard %d", p.zone(to), s.ID)
	case next == old && from != s.Leader && p.load[from] > minLoad && p.load[from] >= p.load[to]+2:
		p.planAddition(s, to, "", "%s has %d replicas, %s has %d", p.name(from), p.load[from], p.name(to), p.load[to])
	default:
		return false
	}

	p.addLoad(from, -1)
	p.moving++
	return true
}
