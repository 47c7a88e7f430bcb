package node

import (
	"context"
	"crypto/hmac"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

// callJoin asks a member to add a node to the cluster.
const callJoin = "join"

type joinRequest struct {
	Node catalog.Node
	// Unnamed is Config.Unnamed.
	Unnamed bool `json:",omitempty"`
	// Proof shows that the node knows the join secret. It is not needed from a loopback address.
	Proof []byte `json:",omitempty"`
}

type joinAnswer struct {
	Cluster catalog.Cluster
	Proof   []byte `json:",omitempty"`
	// Secret is set if the node joined without it.
	Secret string `json:",omitempty"`
}

const (
	// joinRetry is how often a node asks to join.
	joinRetry = time.Second
	// checkJoinTime is how long a restart waits to learn which cluster the nodes at --join belong to.
	checkJoinTime = time.Second
	// maxJoining is how many nodes may join at the same time. Each is one more learner for the catalog's leader.
	maxJoining = 16
	// namesakeAway is how long a member must be away before a new node can take its name and replace it. It is longer
	// than a process takes to restart.
	namesakeAway = 5 * time.Second
)

// errAllNew ends the founder's attempts to join: there is no cluster yet.
var errAllNew = errors.New("no node belongs to a cluster")

// allNew reports whether a different node answers at each address of Config.Join, and none belongs to a cluster. A
// majority is not enough, because a silent node may have the last copy of the data.
func (n *Node) allNew() bool {
	for _, addr := range n.cfg.Join {
		if n.gossip.Join([]string{addr}) != nil {
			return false
		}
	}

	alive := 0
	for _, m := range n.gossip.Members() {
		if m.Meta.ClusterID != "" {
			return false
		}
		if m.Alive {
			alive++
		}
	}

	return alive >= len(n.cfg.Join)
}

// join asks the members that gossip finds until one accepts this node. It returns the id of their cluster.
func (n *Node) join(ctx context.Context) (clusterID string, err error) {
	told := ""
	for {
		err := n.gossip.Join(n.cfg.Join)
		if err == nil {
			var id string
			if id, err = n.askToJoin(ctx); err == nil {
				return id, nil
			}
			if n.cfg.Founder && n.allNew() {
				return "", errAllNew
			}
		}

		if n.cfg.OnWaiting != nil {
			n.cfg.OnWaiting(err)
		}

		if reason := err.Error(); reason != told {
			n.log.Info("waiting to join the cluster", "join", n.cfg.Join, "error", err)
			told = reason
		}

		if stop := sleep.Jittered(ctx, joinRetry); stop != nil {
			return "", fmt.Errorf("join: %w", errors.Join(err, stop))
		}
	}
}

// checkJoin returns an error if the nodes at --join have recovered the cluster without this one. If they belong to another
// cluster, it returns the id of that. Nodes that do not answer do not delay a restart.
func (n *Node) checkJoin() (otherCluster string, _ error) {
	if len(n.cfg.Join) == 0 {
		return "", nil
	}

	answer := make(chan error, 1)
	n.work.Go(func() { answer <- n.gossip.Join(n.cfg.Join) })
	late := time.NewTimer(checkJoinTime)
	defer late.Stop()

	select {
	case err := <-answer:
		var foreign *gossip.ForeignError
		switch {
		case !errors.As(err, &foreign), clusterid.Replaces(n.ClusterID(), foreign.ClusterID):
		case clusterid.Replaces(foreign.ClusterID, n.ClusterID()):
			return "", fmt.Errorf("the cluster was recovered, but data directory %s was not: if the plan has this node as a survivor, "+
				"run holdfast cluster recover here too; otherwise join with a new --data directory", n.cfg.Dir)
		default:
			return foreign.ClusterID, nil
		}
	case <-late.C:
	}

	return "", nil
}

// refuseOtherCluster returns an error if the only node of a cluster is told to join another one. A node with other members
// goes on: they need it, and the node at --join may be one of them that has lost its data.
func (n *Node) refuseOtherCluster(other string) error {
	if len(n.otherMembers()) > 0 {
		n.log.Warn("the nodes at --join belong to another cluster: this node stays in its own", "join", n.cfg.Join, "other_cluster", other)
		return nil
	}

	return fmt.Errorf("data directory %s belongs to cluster %s, but the nodes at --join %v belong to cluster %s: "+
		"omit --join to start the node in its own cluster, or join the other one with a new --data directory",
		n.cfg.Dir, n.ClusterID(), n.cfg.Join, other)
}

// askToJoin asks one member after the other. If all refuse, it returns an error with a reason, if any of them gave one.
func (n *Node) askToJoin(ctx context.Context) (string, error) {
	err := errors.New("no member of a cluster answers at these addresses")
	reason := false
	for _, m := range n.gossip.Members() {
		if m.Meta.ClusterID == "" || m.NodeID == n.ID() || !m.Alive {
			continue
		}

		id, refused := n.askMember(ctx, m.NodeID)
		if refused == nil {
			return id, nil
		}
		if !reason {
			err, reason = refused, !errors.Is(refused, raftnet.ErrUnreachable)
		}
	}

	return "", err
}

func (n *Node) askMember(ctx context.Context, member string) (clusterID string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()

	key, _ := n.keyOf(member)
	q := joinRequest{Node: n.record(), Unnamed: n.cfg.Unnamed}
	if n.secret != "" {
		q.Proof = joinProof(n.secret, proofOfJoiner, n.dir.PublicKey(), key)
	}

	request, err := json.Marshal(q)
	if err != nil {
		return "", fmt.Errorf("join: %w", err)
	}

	answer, err := n.net.Call(ctx, member, callJoin, request)
	if errors.Is(err, raftnet.ErrRejected) {
		return "", fmt.Errorf("%w: to join from another machine or a cluster that needs credentials, pass the cluster's join secret with --join-secret-file", err)
	}
	if err != nil {
		return "", err
	}

	var a joinAnswer
	switch err := json.Unmarshal(answer, &a); {
	case err != nil:
		return "", fmt.Errorf("join: answer of node %s: %w", member, err)
	case n.secret == "":
		return a.Cluster.ID, n.keepSecret(a.Secret)
	case !hmac.Equal(a.Proof, joinProof(n.secret, proofOfMember, n.dir.PublicKey(), key)):
		return "", fmt.Errorf("join: node %s does not know the join secret", member)
	}

	return a.Cluster.ID, n.keepSecret(n.secret)
}

// serveJoin adds a node to the cluster. A caller that has not shown that it may join learns nothing.
func (n *Node) serveJoin(ctx context.Context, from raftnet.Caller, request []byte) ([]byte, error) {
	var q joinRequest
	if err := json.Unmarshal(request, &q); err != nil {
		return nil, fmt.Errorf("%w: malformed request to join: %w", raftnet.ErrRejected, err)
	}

	if err := n.mayJoin(from, q.Proof); err != nil {
		return nil, fmt.Errorf("%w: %w", raftnet.ErrRejected, err)
	}
	if q.Node.ID != from.NodeID || q.Node.Key != from.Key {
		return nil, fmt.Errorf("node %s asks to add node %q, but a node can only add itself", from.NodeID, q.Node.ID)
	}
	if m, ok := n.gossip.Member(from.NodeID); !ok || !m.Alive || m.Meta.Key != from.Key {
		return nil, errors.New("gossip does not know the node yet, or knows another one with its id")
	}

	select { // one at a time, so that each request sees the changes of the previous one
	case n.joins <- struct{}{}:
		defer func() { <-n.joins }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	if err := q.Node.CheckLevel(int(n.level.Load())); err != nil { // before a member is removed to make room
		return nil, err
	}
	if err := n.makeRoom(ctx, &q); err != nil {
		return nil, err
	}

	out, err := n.gateway.do(ctx, catalogGroup, []fsm.Call{catalog.Call(catalog.OpPutNode, q.Node)})
	if err == nil {
		err = out.Results[0].Err()
	}
	if err != nil {
		return nil, err
	}

	var a joinAnswer
	if a.Cluster, err = catalog.Decode[catalog.Cluster](out.Results[0].Body); err != nil {
		return nil, err
	}

	if len(q.Proof) == 0 {
		a.Secret = n.secret
	} else {
		a.Proof = joinProof(n.secret, proofOfMember, from.Key, n.dir.PublicKey())
	}

	if g, ok := n.Group(catalogGroup); ok {
		if err := g.WaitApplied(ctx, out.Index); err != nil {
			return nil, err
		}
	}

	n.log.Info("added a node to the cluster", "name", q.Node.Name, "id", q.Node.ID, "peer", q.Node.Peer)
	return json.Marshal(a)
}

// mayJoin checks the proof that the caller knows the join secret. From a loopback address none is needed, except with
// Config.DistrustLoopback, but a wrong one is refused.
func (n *Node) mayJoin(from raftnet.Caller, proof []byte) error {
	switch {
	case len(proof) == 0 && isLoopback(from.Addr) && !n.cfg.DistrustLoopback:
		return nil
	case len(proof) == 0:
		return errors.New("the request has no proof of the join secret")
	case n.secret == "":
		return errors.New("the node has a join secret, but this cluster has none: start every member once with the same --join-secret-file")
	case !hmac.Equal(proof, joinProof(n.secret, proofOfJoiner, from.Key, n.dir.PublicKey())):
		return errors.New("the node has another join secret")
	}
	return nil
}

// isLoopback parses the text of an address, because listeners wrap its type.
func isLoopback(addr net.Addr) bool {
	if addr == nil {
		return false
	}
	at, err := netip.ParseAddrPort(addr.String())
	return err == nil && at.Addr().Unmap().IsLoopback()
}

// makeRoom returns an error if too many nodes are joining, or if a live member has the node's name. It removes a dead
// member with that name, because the new node replaces it.
func (n *Node) makeRoom(ctx context.Context, q *joinRequest) error {
	node := &q.Node
	view := n.CatalogView()

	t, _, err := catalog.ReadTopology(catalog.View(view), nil)
	if err := errors.Join(err, view.Close()); err != nil {
		return err
	}

	joining := 0
	for _, other := range t.Nodes {
		switch {
		case other.ID == node.ID || other.State == catalog.Removed:
			continue
		case other.State == catalog.Joining:
			joining++
		}

		if other.Name != node.Name {
			continue
		}

		if away := n.view().Away[other.ID]; away < namesakeAway || n.answers(ctx, other.ID) {
			return fmt.Errorf("the name %s belongs to node %s at %s, which is alive or was a moment ago: choose another --name, or stop that node",
				other.Name, other.ID, other.Peer)
		}

		if q.Unnamed {
			return fmt.Errorf("the name %s belongs to node %s at %s, which is down: choose another --name, or start this node with --name %[1]s to replace that one for good",
				other.Name, other.ID, other.Peer)
		}

		if err := n.SetNode(ctx, other.ID, catalog.Removed, true, "a new node with its name replaces it"); err != nil {
			return fmt.Errorf("replace node %s, which has the name %s: %w", other.ID, other.Name, err)
		}
	}

	if _, known := t.Node(node.ID); !known && joining >= maxJoining {
		return fmt.Errorf("%d nodes are joining: wait until they have joined", joining)
	}
	return nil
}

// answers reports whether a node can be reached, whatever gossip says.
func (n *Node) answers(ctx context.Context, nodeID string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err := n.nodeStatus(ctx, nodeID, catalogGroup)
	return err == nil
}
