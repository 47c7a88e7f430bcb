package placement

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Leaders returns the preferred leader of each shard. It spreads the leaders over the active nodes. All versions must
// compute the same result, or nodes would hand leadership back and forth during an upgrade.
func Leaders(t *catalog.Topology) map[uint32]string {
	leads := make(map[string]int, len(t.Nodes)) // of active nodes
	for i := range t.Nodes {
		if t.Nodes[i].State == catalog.Active {
			leads[t.Nodes[i].ID] = 0
		}
	}
	chosen := make(map[uint32]string, len(t.Shards))
	for i := range t.Shards {
		best, fewest := "", 0
		for _, r := range t.Shards[i].Replicas {
			count, active := leads[r.Node]
			if active && r.Role == catalog.Voter && (best == "" || cmp.Or(cmp.Compare(count, fewest), cmp.Compare(r.Node, best)) < 0) {
				best, fewest = r.Node, count
			}
		}
		if best != "" {
			leads[best]++
			chosen[t.Shards[i].ID] = best
		}
	}
	return chosen
}

// Leadership decides which shards a node hands to their preferred leaders. One moved replica can change the preferred
// leaders of most shards, so a node hands over only if that improves the balance.
type Leadership struct {
	self      string
	preferred map[uint32]string
	share     int            // shards that prefer this node
	leads     map[string]int // by node
}

// NewLeadership returns the decisions of the node self. leader returns the node that leads a shard now, or "".
func NewLeadership(t *catalog.Topology, self string, leader func(shard uint32) string) *Leadership {
	l := &Leadership{self: self, preferred: Leaders(t), leads: make(map[string]int, len(t.Nodes))}
	for shard, node := range l.preferred {
		l.leads[leader(shard)]++
		if node == self {
			l.share++
		}
	}
	return l
}

// Successor returns the preferred leader of a shard that this node leads, and reports whether to hand over: if this
// node leads at least two shards more than the other, or exceeds its share by more than a fifth.
func (l *Leadership) Successor(shard uint32) (string, bool) {
	to, mine := l.preferred[shard], l.leads[l.self]
	return to, to != "" && to != l.self && (mine >= l.leads[to]+2 || mine > l.share+l.share/5)
}

// HandedOver records that this node has handed a shard to another one.
func (l *Leadership) HandedOver(to string) {
	l.leads[l.self]--
	l.leads[to]++
}
