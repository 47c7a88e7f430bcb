package node

import (
	"crypto/hmac"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Errors with which a node stops because its data directory does not hold the node's latest state.
var (
	ErrStaleDataDir  = errors.New("the data directory was put back to an earlier state")
	ErrSecondCluster = errors.New("this node has founded a second cluster")
)

// identity holds the node's cluster ID and join secret. It stops the node when peers show that the node must not run: it was removed,
// or its data directory is a stale copy, a duplicate or an accidental new cluster.
type identity struct {
	name             string // Config.Name
	dirPath          string
	distrustLoopback bool
	storeSecret      func(string) error
	retractLineage   func()
	topology         topologyFunc
	catalogView      func() kv.View
	fatal            func(error)

	cluster       atomic.Pointer[string]
	secret        string    // written only during Open, before the node belongs to a cluster
	secondCluster sync.Once // reports ErrSecondCluster
}

// JoinSecret returns the secret that other machines need to join this node's cluster, or "" if the cluster has none.
func (n *Node) JoinSecret() string { return n.identity.joinSecret() }

func (i *identity) joinSecret() string { return i.secret }

func (i *identity) clusterID() string { return *i.cluster.Load() }

func (i *identity) setClusterID(id string) { i.cluster.Store(&id) }

// setSecret sets and persists the join secret.
func (i *identity) setSecret(secret string) error {
	i.secret = secret
	return i.storeSecret(secret)
}

// expelled stops this node because a peer has rejected it for the given reason.
func (i *identity) expelled(reason error) {
	var twin *raftnet.DuplicateNodeError
	switch {
	case errors.Is(reason, raftnet.ErrRemoved):
		reason = ErrRemoved
	case errors.Is(reason, raftnet.ErrStaleDataDir):
		i.retractLineage()
		reason = fmt.Errorf("%w, or another copy of it has run: another node has seen a state that %s has not passed. "+
			"Keep all copies, and put back the one that ran last; if there is none, %s",
			ErrStaleDataDir, i.dirPath, datadir.AdviceReplace)
	case errors.As(reason, &twin):
		reason = fmt.Errorf("another process with the identity of this node runs at %s, so %s is a copy of its data directory: "+
			"only one of them may run; to add a node, start it with an empty data directory and --join", twin.Addr, i.dirPath)
	}

	i.fatal(reason)
}

// handleMissingMember handles a gossip message in which another cluster reports that one of its members, last seen at this node's address, is
// missing. If this node has that member's name and is alone in a cluster of its own, it has probably bootstrapped on an empty disk by
// mistake, and stops.
func (i *identity) handleMissingMember(m gossip.MissingMember) {
	t := i.topology()
	alone := t != nil && len(t.Nodes) <= 1
	if !alone || m.ClusterID == t.Cluster.ID || m.Name != i.name {
		return
	}

	// After a recovery or a restore, the sender is a leftover of the old cluster.
	if clusterid.Parse(t.Cluster.ID).Recoveries > 0 || i.wasRestored() {
		return
	}

	// Without RequireSecretOnLoopback no proof is needed, because the sender could also join this cluster; see admission.authorize.
	if i.distrustLoopback && !hmac.Equal(m.Proof, joinProof(i.secret, proofOfMissing, m.ClusterID, m.Name)) {
		return
	}

	i.secondCluster.Do(func() {
		i.fatal(fmt.Errorf("%w: cluster %.64s has a member %s at this address, but %s belongs to another cluster of only this node. "+
			"If the member's disk is not mounted, mount it; if its data is lost, start with --join instead of --bootstrap and a new data directory. "+
			"To start a new cluster on purpose, stop all nodes of the old one first. Keep %[4]s if clients have written to it",
			ErrSecondCluster, m.ClusterID, m.Name, i.dirPath))
	})
}

// wasRestored reports whether a backup was or is being restored into the cluster.
func (i *identity) wasRestored() bool {
	view := i.catalogView()
	defer view.Close()
	restore, err := fsm.ReadRestore(view)
	return err == nil && (restore.Phase != fsm.Idle || restore.Base > 0)
}
