package placement

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Step is one change of a shard's replicas.
type Step struct {
	Shard uint32
	Epoch uint64 // of the shard when the step was planned
	Node  string // id
	// Leaves is true if the node's replica is removed, and false if a replica is added to the node.
	Leaves bool
	// Instead is the dead node whose replica is replaced, if there is one.
	Instead string
	Reason  string
}

// planner holds the state of one planning round.
type planner struct {
	t            *catalog.Topology
	v            View
	fates        map[string]fate
	load         map[string]int // replicas by node, without those that are leaving
	nodes        map[string]*catalog.Node
	incoming     map[string]int      // learners by node
	takers       map[string][]string // nodes that can get replicas, by zone
	sorted       bool                // takers are ordered by load, then by id
	steps        []Step
	changeBudget int  // how many more shards may begin to change
	moving       int  // shards that are changing
	allAlive     bool // all nodes with replicas are alive
}

// Plan returns the next steps, at most one for each shard. A shard's next step waits until the previous one is
// complete.
func Plan(t *catalog.Topology, v View) []Step {
	p := planner{t: t, v: v, fates: fates(t, v), load: make(map[string]int), allAlive: true}
	p.nodes = nodesByID(t)
	p.incoming = make(map[string]int)

	p.takers = make(map[string][]string)
	takers := 0
	for i := range t.Nodes {
		if n := &t.Nodes[i]; n.State == catalog.Active && v.alive(n.ID) && !v.Full[n.ID] {
			p.takers[n.Zone] = append(p.takers[n.Zone], n.ID)
			takers++
		}
	}

	for i := range t.Shards {
		busy := false
		for _, r := range t.Shards[i].Replicas {
			if r.Role != catalog.Leaving {
				p.load[r.Node]++
			}
			if r.Role == catalog.Learner {
				p.incoming[r.Node]++
			}

			busy = busy || r.Role != catalog.Voter
			p.allAlive = p.allAlive && v.alive(r.Node)
		}

		if busy {
			p.moving++
		}
	}

	p.changeBudget = min(max(nodeChanges, takers), maxChanges) - p.moving
	for i := range t.Shards {
		p.shard(&t.Shards[i])
	}

	if p.allAlive && len(p.steps) == 0 {
		p.balance(takers)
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
	return p.changeBudget > 0 && p.incoming[node] < nodeChanges
}

func (p *planner) leave(s *catalog.Shard, node, format string, args ...any) {
	if !survives(s, p.v, node) {
		return
	}
	p.addLoad(node, -1)
	p.steps = append(p.steps, Step{Shard: s.ID, Epoch: s.Epoch, Node: node, Leaves: true, Reason: fmt.Sprintf(format, args...)})
}

func (p *planner) add(s *catalog.Shard, node, instead, format string, args ...any) {
	p.changeBudget--
	p.incoming[node]++
	p.addLoad(node, 1)
	p.steps = append(p.steps, Step{Shard: s.ID, Epoch: s.Epoch, Node: node, Instead: instead, Reason: fmt.Sprintf(format, args...)})
}

// survives reports whether a majority of the voters is alive if one node is not counted.
func survives(s *catalog.Shard, v View, without string) bool {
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

func (p *planner) name(node string) string { return name(p.t, node) }

func name(t *catalog.Topology, node string) string {
	if n, ok := t.Node(node); ok && n.Name != "" {
		return n.Name
	}
	return node
}

// shard plans the next step for a shard. It removes an unreachable learner, replaces a lost replica, adds a missing
// replica or removes a surplus one.
func (p *planner) shard(s *catalog.Shard) {
	if s.Split != nil {
		return
	}

	worst := -1
	busy := false
	for i, r := range s.Replicas {
		switch {
		case r.Role == catalog.Leaving:
			return
		case r.Role == catalog.Learner:
			busy = true
			switch n, _ := p.t.Node(r.Node); {
			case n.State != catalog.Active:
				p.leave(s, r.Node, "%s %s", p.name(r.Node), p.why(n))
				return
			case p.v.Away[r.Node] >= learnerAway:
				p.leave(s, r.Node, "%s went away before it had caught up", p.name(r.Node))
				return
			}
		case p.fates[r.Node] != stays && (worst < 0 || p.fates[r.Node] > p.fates[s.Replicas[worst].Node]):
			worst = i
		}
	}

	want := p.t.Cluster.Replicas
	switch {
	case busy:
	case len(s.Replicas) > want:
		p.trim(s)
	case worst >= 0:
		p.replace(s, s.Replicas[worst].Node)
	case len(s.Replicas) < want:
		if node, ok := p.target(s, ""); ok && p.mayAdd(node) {
			p.add(s, node, "", "shard %d has %d of %d replicas", s.ID, len(s.Replicas), want)
		}
	}
}

// trim removes the replica that the shard needs least. It waits while a node is briefly unreachable, because the node may
// be restarting.
func (p *planner) trim(s *catalog.Shard) {
	victim := slices.MaxFunc(s.Replicas, p.spare(s))
	if p.fates[victim.Node] == stays {
		for _, r := range s.Replicas {
			if away := p.v.Away[r.Node]; away > 0 && away < learnerAway {
				return
			}
		}
	}

	p.leave(s, victim.Node, "shard %d has %d replicas and needs %d", s.ID, len(s.Replicas), p.t.Cluster.Replicas)
}

// spare returns a comparison that orders a shard's replicas from most to least needed. The last one is removed first.
func (p *planner) spare(s *catalog.Shard) func(a, b catalog.Replica) int {
	zoneOf := func(node string) int { return p.inZone(s, p.zone(node), "") }
	unpinned := func(node string) int {
		if node == s.Leader {
			return 0
		}
		return 1
	}

	return func(a, b catalog.Replica) int {
		return cmp.Or(
			cmp.Compare(p.fates[a.Node], p.fates[b.Node]), cmp.Compare(p.v.Away[a.Node], p.v.Away[b.Node]),
			cmp.Compare(zoneOf(a.Node), zoneOf(b.Node)), cmp.Compare(unpinned(a.Node), unpinned(b.Node)),
			cmp.Compare(p.load[a.Node], p.load[b.Node]), cmp.Compare(a.Gen, b.Gen),
		)
	}
}

// replace adds a replacement for a replica whose node is lost or draining. If no other node is available, it drops the
// replica without a replacement, but only if its node was removed.
func (p *planner) replace(s *catalog.Shard, node string) {
	n, _ := p.t.Node(node)
	target, ok := p.target(s, node)
	switch {
	case ok && p.mayAdd(target):
		instead := ""
		if !p.v.alive(node) {
			instead = node
		}
		p.add(s, target, instead, "%s %s", p.name(node), p.why(n))
	case !ok && n.State == catalog.Removed:
		p.leave(s, node, "%s was removed, and no other node is free", p.name(node))
	}
}

func (p *planner) why(n catalog.Node) string {
	switch n.State {
	case catalog.Removed:
		return "was removed"
	case catalog.Draining:
		return "is draining"
	}
	return fmt.Sprintf("is away for more than %v", RepairAfter(&p.t.Cluster))
}

// inZone returns the number of a shard's replicas in a zone, not counting the replica on the node without.
func (p *planner) inZone(s *catalog.Shard, zone, without string) (count int) {
	for _, r := range s.Replicas {
		if r.Node != without && p.zone(r.Node) == zone {
			count++
		}
	}
	return count
}

// target picks the node for a shard's next replica among the live nodes with free disk space. It prefers the zone with the
// fewest replicas of the shard, then the node with the fewest replicas overall, then the smallest id.
func (p *planner) target(s *catalog.Shard, without string) (string, bool) {
	byLoad := func(a, b string) int { return cmp.Or(cmp.Compare(p.load[a], p.load[b]), cmp.Compare(a, b)) }
	best := ""
	fewest := 0
	for zone, nodes := range p.takers {
		if !p.sorted {
			slices.SortFunc(nodes, byLoad)
		}

		i := slices.IndexFunc(nodes, func(node string) bool {
			_, has := find(s, node)
			return !has
		})
		if i < 0 {
			continue
		}

		if count := p.inZone(s, zone, without); best == "" || cmp.Or(cmp.Compare(count, fewest), byLoad(nodes[i], best)) < 0 {
			best = nodes[i]
			fewest = count
		}
	}

	p.sorted = true
	return best, best != ""
}

// balance moves replicas to nodes with at least two fewer, or to zones without a replica of the shard. It adds the new
// replica first; trim removes another one later.
func (p *planner) balance(takers int) {
	want := p.t.Cluster.Replicas
	var idle []*catalog.Shard
	for i := range p.t.Shards {
		s := &p.t.Shards[i]
		switch {
		case s.Split != nil, hasRole(s, catalog.Leaving):
		case len(s.Replicas) > want: // a move is under way: count its source as it will be afterwards
			p.addLoad(slices.MaxFunc(s.Replicas, p.spare(s)).Node, -1)
		case len(s.Replicas) == want && !hasRole(s, catalog.Learner):
			idle = append(idle, s)
		}
	}

	// Take replicas from nodes above the mean first. Any other node would have to get a replica back later.
	limit := min(max(nodeMoves, takers/2), maxChanges)
	for _, keep := range []int{len(p.t.Shards) * want / max(takers, 1), 0} {
		for _, s := range idle {
			if p.moving < limit {
				p.move(s, keep)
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

// move starts to move a replica of a shard if that improves the balance. A node with no more than keep replicas gives one
// up only to improve the spread over zones.
func (p *planner) move(s *catalog.Shard, keep int) {
	first := slices.MaxFunc(s.Replicas, p.spare(s)).Node
	if to, ok := p.target(s, first); !ok || p.moveIfBetter(s, first, to, keep) {
		return
	}

	// The busiest node may be alone in its zone. Other zones are still balanced within themselves.
	for _, r := range s.Replicas {
		if zone := p.zone(r.Node); zone != p.zone(first) {
			if to, _ := p.target(s, r.Node); p.zone(to) == zone && p.moveIfBetter(s, r.Node, to, keep) {
				return
			}
		}
	}
}

// moveIfBetter plans a move between two nodes if it is an improvement, and reports whether it did.
func (p *planner) moveIfBetter(s *catalog.Shard, from, to string, keep int) bool {
	if p.incoming[to] >= nodeMoves {
		return false
	}

	switch old, next := p.inZone(s, p.zone(from), from), p.inZone(s, p.zone(to), from); {
	case next < old:
		p.add(s, to, "", "zone %q has no replica of shard %d", p.zone(to), s.ID)
	case next == old && from != s.Leader && p.load[from] > keep && p.load[from] >= p.load[to]+2:
		p.add(s, to, "", "%s has %d replicas, %s has %d", p.name(from), p.load[from], p.name(to), p.load[to])
	default:
		return false
	}

	p.addLoad(from, -1)
	p.moving++
	return true
}
