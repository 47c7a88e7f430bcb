package node

import (
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/lineage"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

// Reasons why a node stops whose past is gone.
var (
	ErrOlderCopy     = errors.New("the data directory was put back to an earlier state")
	ErrSecondCluster = errors.New("this node has founded a second cluster")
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
			key = node.Key
			member = node.State != catalog.Removed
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
	case errors.Is(reason, raftnet.ErrOlderCopy):
		n.lineage.Retract()
		reason = fmt.Errorf("%w, or another copy of it has run: another node has seen a state that %s has not passed. Keep all copies, and put back the one that ran last; if there is none, %s",
			ErrOlderCopy, n.cfg.Dir, datadir.AdviceReplace)
	case errors.As(reason, &twin):
		reason = fmt.Errorf("another process with the identity of this node runs at %s, so %s is a copy of its data directory: "+
			"only one of them may run; to add a node, start it with an empty data directory and --join", twin.Addr, n.cfg.Dir)
	}

	n.cfg.OnFatal(reason)
}

// nameOf returns the name of a member, or its id if that is unknown.
func (n *Node) nameOf(id string) string {
	if t := n.topology.Load(); t != nil {
		if node, ok := t.Node(id); ok {
			return node.Name
		}
	}
	return id
}

// openLineage counts this start of the node.
func (n *Node) openLineage() error {
	record, err := n.dir.KeptLineage()
	if err == nil {
		n.lineage = lineage.Open(record, n.ClusterID, n.dir.KeepLineage)
	}
	return err
}

// announceLineage tells the voters of the catalog how far the data directory has come. An older copy of it would have to
// talk to them. Only the voters that pass the filter are told.
func (n *Node) announceLineage(filter func(nodeID string) bool) {
	t := n.topology.Load()
	if t == nil {
		return
	}

	ctx, cancel := context.WithTimeout(n.ctx, time.Second)
	defer cancel()

	var greeting sync.WaitGroup
	for _, id := range n.voters(catalogGroup, t) {
		if filter(id) {
			greeting.Go(func() { n.net.Greet(ctx, id) })
		}
	}
	greeting.Wait()
}

// missAbsent tells whatever runs at the addresses of absent members that they are missed.
func (n *Node) missAbsent(t *catalog.Topology) {
	const few = 5
	if len(t.Nodes) > few && !slices.Contains(n.voters(catalogGroup, t), n.ID()) { // a few senders are enough
		return
	}

	for _, node := range t.Nodes {
		if node.State != catalog.Removed && !n.alive(node.ID) {
			proof := joinProof(n.secret, proofOfMissing, t.Cluster.ID, node.Name)
			n.gossip.Miss(node.Gossip, gossip.Missed{ClusterID: t.Cluster.ID, Name: node.Name, Proof: proof})
		}
	}
}

// missed stops this node if it has founded a cluster in the place of a member of another one.
func (n *Node) missed(m gossip.Missed) {
	t := n.topology.Load()
	if t == nil || len(t.Nodes) > 1 || m.ClusterID == t.Cluster.ID || m.Name != n.cfg.Name {
		return
	}
	if clusterid.Parse(t.Cluster.ID).Recoveries > 0 || n.wasRestored() { // then the sender is a leftover
		return
	}

	// Any other sender could also join this node's cluster; see mayJoin.
	if n.cfg.DistrustLoopback && !hmac.Equal(m.Proof, joinProof(n.secret, proofOfMissing, m.ClusterID, m.Name)) {
		return
	}

	n.replaced.Do(func() {
		n.cfg.OnFatal(fmt.Errorf("%w: cluster %.64s has a member %s at this address, but %s belongs to another cluster of only this node. "+
			"If the member's disk is not mounted, mount it; if its data is lost, start with --join instead of --bootstrap and a new data directory. "+
			"To start a new cluster on purpose, stop all nodes of the old one first. Keep %[4]s if clients have written to it", ErrSecondCluster, m.ClusterID, m.Name, n.cfg.Dir))
	})
}

// wasRestored reports whether a backup was or is being restored into the cluster.
func (n *Node) wasRestored() bool {
	view := n.CatalogView()
	defer view.Close()
	restore, err := fsm.ReadRestore(view)
	return err == nil && (restore.Phase != fsm.Idle || restore.Base > 0)
}
