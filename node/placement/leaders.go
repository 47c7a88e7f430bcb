package placement

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Rank is the operators' preference for a node as the leader of a Raft group. Lower ranks are better.
type Rank int

const (
	rankPinned    Rank = iota // an operator has chosen the node
	rankNormal                // the node is in the leader zone, or no leader zone is set
	rankOtherZone             // it is in another zone
	rankUnwanted              // the node is drained of leaders (NoLeaders), or is not active
)

func rankOf(c *catalog.Cluster, n *catalog.Node, pin string) Rank {
	switch {
	case n == nil || n.State != catalog.Active || n.NoLeaders:
		return rankUnwanted
	case n.ID == pin:
		return rankPinned
	case c.LeaderZone != "" && n.Zone != c.LeaderZone:
		return rankOtherZone
	}
	return rankNormal
}

// RankOf returns the rank of a node as the leader of a group. Group 0 is the catalog.
func RankOf(t *catalog.Topology, group uint32, nodeID string) Rank {
	n, _ := t.Node(nodeID)
	return rankOf(&t.Cluster, &n, t.PinnedLeader(group))
}

// candidates returns, for each shard in t.Shards, the nodes that have the best rank among that shard's voters.
func candidates(t *catalog.Topology) [][]string {
	nodes := nodesByID(t)
	all := make([][]string, len(t.Shards))
	for i := range t.Shards {
		best := rankOtherZone
		for _, r := range t.Shards[i].Replicas {
			switch rank := rankOf(&t.Cluster, nodes[r.Node], t.Shards[i].Leader); {
			case r.Role != catalog.Voter || rank > best:
			case rank < best:
				best = rank
				all[i] = []string{r.Node}
			default:
				all[i] = append(all[i], r.Node)
			}
		}
	}

	return all
}

// PreferredLeaders returns the preferred leader of each shard. It spreads the leaders over the nodes with the best rank. At a given
// feature level, all versions must compute the same result, or leadership would flap between nodes.
func PreferredLeaders(t *catalog.Topology) map[uint32]string {
	a := assignment{candidates: candidates(t), led: make(map[string][]int, len(t.Nodes))}
	for shard, nodes := range a.candidates {
		if len(nodes) > 0 {
			best := slices.MinFunc(nodes, func(x, y string) int { return cmp.Or(cmp.Compare(len(a.led[x]), len(a.led[y])), cmp.Compare(x, y)) })
			a.led[best] = append(a.led[best], shard)
		}
	}

	if t.Level() >= fsm.HealthLevel {
		a.balance(t.Nodes)
	}

	chosen := make(map[uint32]string, len(t.Shards))
	for node, shards := range a.led {
		for _, shard := range shards {
			chosen[t.Shards[shard].ID] = node
		}
	}
	return chosen
}

// assignment maps shards to their preferred leaders. It identifies a shard by its index in Topology.Shards.
type assignment struct {
	candidates [][]string       // the nodes that may lead each shard
	led        map[string][]int // the shards assigned to each node
}

// balance reassigns shards among their candidate nodes until the number of shards per node is as even as possible.
func (a *assignment) balance(nodes []catalog.Node) {
	most := 0
	for _, shards := range a.led {
		most = max(most, len(shards))
	}

	for most > 1 {
		var busiest []string
		for i := range nodes {
			if len(a.led[nodes[i].ID]) == most {
				busiest = append(busiest, nodes[i].ID)
			}
		}

		if !a.offload(busiest, most-2) {
			most--
		}
	}
}

// offload searches breadth-first for an augmenting path: a chain of leadership transfers from a node in queue to a node
// that leads at most maxLed shards. If it finds one, it applies the transfers to the assignment and returns true.
func (a *assignment) offload(queue []string, maxLed int) bool {
	type transfer struct {
		from  string
		shard int
	}

	reached := make(map[string]transfer)
	for _, node := range queue {
		reached[node] = transfer{}
	}

	for ; len(queue) > 0; queue = queue[1:] {
		node := queue[0]
		if len(a.led[node]) <= maxLed {
			for h := reached[node]; h.from != ""; node, h = h.from, reached[h.from] {
				a.led[h.from] = slices.DeleteFunc(a.led[h.from], func(shard int) bool { return shard == h.shard })
				a.led[node] = append(a.led[node], h.shard)
			}
			return true
		}

		for _, shard := range a.led[node] {
			for _, next := range a.candidates[shard] {
				if _, seen := reached[next]; !seen {
					reached[next], queue = transfer{node, shard}, append(queue, next)
				}
			}
		}
	}

	return false
}

// LeaderBalancer decides when a node transfers the leadership of a shard to the preferred leader. Moving one replica can change
// the preferred leaders of most shards, so a node transfers leadership only if that improves the balance.
type LeaderBalancer struct {
	t           *catalog.Topology
	nodes       map[string]*catalog.Node
	self        string
	preferred   map[uint32]string
	fairShare   int            // number of shards whose preferred leader is this node
	leaderCount map[string]int // number of shards that each node currently leads
}

// NewLeaderBalancer returns the LeaderBalancer for the node self. leader returns the current leader of a shard, or "".
func NewLeaderBalancer(t *catalog.Topology, self string, leader func(shard uint32) string) *LeaderBalancer {
	l := &LeaderBalancer{t: t, nodes: nodesByID(t), self: self, preferred: PreferredLeaders(t), leaderCount: make(map[string]int, len(t.Nodes))}
	for shard, node := range l.preferred {
		l.leaderCount[leader(shard)]++
		if node == self {
			l.fairShare++
		}
	}
	return l
}

// Successors returns the voters to which this node should transfer the leadership of a group, best first. If unhealthy is
// set, any other voter that is not drained is better than this node.
func (l *LeaderBalancer) Successors(group uint32, voters []string, unhealthy bool) []string {
	pin := l.t.PinnedLeader(group)
	rank := func(node string) Rank { return rankOf(&l.t.Cluster, l.nodes[node], pin) }
	own := rank(l.self)
	if unhealthy {
		own = rankUnwanted
	}

	var better []string
	for _, node := range voters {
		if node != l.self && rank(node) < own && node != l.preferred[group] {
			better = append(better, node)
		}
	}

	slices.SortFunc(better, func(a, b string) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(l.leaderCount[a], l.leaderCount[b]), cmp.Compare(a, b))
	})

	if to := l.preferred[group]; to != "" && to != l.self && (rank(to) < own || l.improvesBalance(to)) {
		better = slices.Insert(better, 0, to)
	}
	return better
}

// improvesBalance reports whether a transfer to the given node is worthwhile: this node leads at least two shards more
// than that node, or exceeds its fair share by more than 20%.
func (l *LeaderBalancer) improvesBalance(to string) bool {
	mine := l.leaderCount[l.self]
	return mine >= l.leaderCount[to]+2 || mine > l.fairShare+l.fairShare/5
}

// RecordTransfer records that this node has transferred the leadership of a shard to another node.
func (l *LeaderBalancer) RecordTransfer(to string) {
	l.leaderCount[l.self]--
	l.leaderCount[to]++
}
