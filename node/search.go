package node

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// detour names the node to ask for a group after the node that was believed to lead it did not serve a request. News of
// another leader can take seconds to reach a node without a replica of the group.
type detour struct {
	believed string // the leader according to this node at that time; when that changes, the detour ends
	next     string
}

// elsewhereError is returned by a node that does not lead a group but knows which node does.
type elsewhereError struct{ leader string }

func (e *elsewhereError) Error() string {
	return fmt.Sprintf("%v: node %s does", fsm.ErrNotLeader, e.leader)
}
func (e *elsewhereError) Unwrap() error { return fsm.ErrNotLeader }

// leader returns the node to ask for a group. It is never this node, whose replicas are called directly.
func (r *router) leader(group uint32) (string, bool) {
	node := r.leads(group)
	r.mu.Lock()
	if d, ok := r.detours[group]; ok && d.believed == node {
		node = d.next
	}
	r.mu.Unlock()
	return node, node != "" && node != r.nodeID
}

// search chooses the node for the next attempt after asked did not serve a request. This is named, if asked has named
// the leader, or else any other node with a replica of the group.
func (r *router) search(group uint32, asked, named string) {
	if named == "" || named == asked || named == r.nodeID {
		others := slices.DeleteFunc(r.holders(group), func(node string) bool { return node == asked || node == r.nodeID })
		if len(others) == 0 {
			return
		}
		named = others[rand.IntN(len(others))]
	}

	d := detour{believed: r.leads(group), next: named}
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.detours == nil {
		r.detours = make(map[uint32]detour)
	}

	r.detours[group] = d
}

// holders returns the nodes that have a replica of a group according to the catalog.
func (n *Node) holders(group uint32) (nodes []string) {
	t := n.topology.Load()
	if t == nil {
		return nil
	}

	if s, ok := shardOf(t, group); ok {
		for _, r := range s.Replicas {
			nodes = append(nodes, r.Node)
		}
		return nodes
	}

	for _, node := range t.Nodes { // all members have a replica of the catalog
		if node.State != catalog.Removed {
			nodes = append(nodes, node.ID)
		}
	}
	return nodes
}
