package node

import (
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

// resolvePeer returns the address at which a node accepts requests of other nodes. Gossip has the newest address; the
// catalog has the last one of nodes that are away.
func (n *Node) resolvePeer(id string) (string, bool) {
	if m, ok := n.gossip.Member(id); ok && m.Meta.Peer != "" {
		return m.Meta.Peer, true
	}
	if t := n.topology.Load(); t != nil {
		if node, ok := t.Node(id); ok {
			return node.Peer, true
		}
	}
	return "", false
}

// keyOf returns the public key of a node and reports whether the node is a member. If the catalog has no key, gossip
// provides it: a node that joins has no catalog yet, and a copy may be out of date.
func (n *Node) keyOf(id string) (key string, member bool) {
	member = true
	if t := n.topology.Load(); t != nil {
		if node, ok := t.Node(id); ok {
			key, member = node.Key, node.State != catalog.Removed
		}
	}
	if key == "" {
		m, _ := n.gossip.Member(id)
		key = m.Meta.Key
	}
	return key, member && key != ""
}

// keyInCatalog returns the public key of a node in the local copy of the catalog, and reports whether there is a copy.
func (n *Node) keyInCatalog(id string) (key string, complete bool) {
	t := n.topology.Load()
	if t == nil {
		return "", false
	}
	node, _ := t.Node(id)
	return node.Key, true
}

// expelled stops this node, because another member has told it to.
func (n *Node) expelled(reason error) {
	var twin *raftnet.TwinError
	switch {
	case errors.Is(reason, raftnet.ErrRemoved):
		reason = ErrRemoved
	case errors.As(reason, &twin):
		reason = fmt.Errorf("another process with the identity of this node runs at %s, so %s is a copy of its data directory: "+
			"only one of them may run; to add a node, start it with an empty data directory and --join", twin.Addr, n.cfg.Dir)
	}
	n.cfg.OnFatal(reason)
}
