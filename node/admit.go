package node

import (
	"context"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Any machine that knows a cluster's join secret may join the cluster. The joining node and the member prove to each other that they
// know the secret, with an HMAC, without sending it. The key that encrypts gossip is derived from the same secret.

const (
	// maxJoining is how many nodes may be joining at once. Each is one more learner for the catalog's leader to catch up.
	maxJoining = 16
	// replaceAfter is how long a member must be down before a new node with the same name can replace it. It is longer than a
	// process takes to restart.
	replaceAfter = 5 * time.Second
)

// joinRequest is the body of callJoin.
type joinRequest struct {
	Node catalog.Node
	// Unnamed is set if the node uses a default name, and so must not replace a dead member; see Config.NameIsDefault.
	Unnamed bool `json:",omitempty"`
	// Proof shows that the node knows the join secret. It is not needed from a loopback address.
	Proof []byte `json:",omitempty"`
}

// joinResponse is the response to callJoin.
type joinResponse struct {
	Cluster catalog.Cluster
	Proof   []byte `json:",omitempty"`
	// Secret is the cluster's join secret. It is sent only to a node that joined over loopback without a proof.
	Secret string `json:",omitempty"`
}

// admission handles join requests on an existing member: it authorizes the new node and adds it to the catalog.
type admission struct {
	log              *slog.Logger
	publicKey        string // of this node
	distrustLoopback bool
	secret           func() string
	gossipMember     func(nodeID string) (gossip.Member, bool)
	view             func() placement.View
	nodeStatus       statusFunc
	level            func() int
	do               doFunc
	catalogView      func() kv.View
	group            groupFunc
	setNode          func(ctx context.Context, nodeID string, state catalog.NodeState, force bool, reason string) error

	joining chan struct{} // semaphore: one join at a time
}

// serveJoin handles callJoin. An unauthorized sender learns nothing about the cluster.
func (ad *admission) serveJoin(ctx context.Context, from raftnet.PeerInfo, request []byte) ([]byte, error) {
	var req joinRequest
	if err := json.Unmarshal(request, &req); err != nil {
		return nil, fmt.Errorf("%w: malformed request to join: %w", raftnet.ErrRejected, err)
	}

	if err := ad.authorize(from, req.Proof); err != nil {
		return nil, fmt.Errorf("%w: %w", raftnet.ErrRejected, err)
	}
	if req.Node.ID != from.NodeID || req.Node.Key != from.Key {
		return nil, fmt.Errorf("node %s asks to add node %q, but a node can only add itself", from.NodeID, req.Node.ID)
	}
	if m, ok := ad.gossipMember(from.NodeID); !ok || !m.Alive || m.Meta.Key != from.Key {
		return nil, errors.New("gossip does not know the node yet, or knows another one with its id")
	}

	// Joins are serialized so that each one sees the changes of the previous one.
	select {
	case ad.joining <- struct{}{}:
		defer func() { <-ad.joining }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	// Check the feature level first, so that no member is replaced by a node that cannot join.
	if err := req.Node.CheckLevel(ad.level()); err != nil {
		return nil, err
	}
	if err := ad.checkNameAndLimit(ctx, &req); err != nil {
		return nil, err
	}

	out, err := ad.do(ctx, catalogGroup, []fsm.Call{catalog.Call(catalog.OpPutNode, req.Node)})
	if err == nil {
		err = out.Results[0].Err()
	}
	if err != nil {
		return nil, err
	}

	var resp joinResponse
	if resp.Cluster, err = catalog.Decode[catalog.Cluster](out.Results[0].Body); err != nil {
		return nil, err
	}

	if len(req.Proof) == 0 {
		resp.Secret = ad.secret()
	} else {
		resp.Proof = joinProof(ad.secret(), proofOfResponse, from.Key, ad.publicKey)
	}

	if g, ok := ad.group(catalogGroup); ok {
		if err := g.WaitApplied(ctx, out.Index); err != nil {
			return nil, err
		}
	}

	ad.log.Info("added a node to the cluster", "name", req.Node.Name, "id", req.Node.ID, "peer", req.Node.Peer)
	return json.Marshal(resp)
}

// authorize verifies the sender's proof that it knows the join secret. A sender on a loopback address may omit the proof, unless
// Config.RequireSecretOnLoopback is set. A wrong proof is always rejected.
func (ad *admission) authorize(from raftnet.PeerInfo, proof []byte) error {
	switch {
	case len(proof) == 0 && isLoopback(from.Addr) && !ad.distrustLoopback:
		return nil
	case len(proof) == 0:
		return errors.New("the request has no proof of the join secret")
	case ad.secret() == "":
		return errors.New("the node has a join secret, but this cluster has none: start every member once with the same --join-secret-file")
	case !hmac.Equal(proof, joinProof(ad.secret(), proofOfRequest, from.Key, ad.publicKey)):
		return errors.New("the node has another join secret")
	}
	return nil
}

// isLoopback reports whether addr is a loopback address. It parses the string form, because listeners may wrap the concrete type.
func isLoopback(addr net.Addr) bool {
	if addr == nil {
		return false
	}
	at, err := netip.ParseAddrPort(addr.String())
	return err == nil && at.Addr().Unmap().IsLoopback()
}

// checkNameAndLimit returns an error if a live member has the new node's name, or if too many nodes are joining. If a dead member has
// the name, it removes that member, which the new node replaces.
func (ad *admission) checkNameAndLimit(ctx context.Context, req *joinRequest) error {
	node := &req.Node
	view := ad.catalogView()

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

		if away := ad.view().DownFor[other.ID]; away < replaceAfter || ad.responds(ctx, other.ID) {
			return fmt.Errorf("the name %s belongs to node %s at %s, which is alive or was a moment ago: choose another --name, or stop that node",
				other.Name, other.ID, other.Peer)
		}

		if req.Unnamed {
			return fmt.Errorf("the name %s belongs to node %s at %s, which is down: "+
				"choose another --name, or start this node with --name %[1]s to replace that one for good",
				other.Name, other.ID, other.Peer)
		}

		if err := ad.setNode(ctx, other.ID, catalog.Removed, true, "a new node with its name replaces it"); err != nil {
			return fmt.Errorf("replace node %s, which has the name %s: %w", other.ID, other.Name, err)
		}
	}

	if _, known := t.Node(node.ID); !known && joining >= maxJoining {
		return fmt.Errorf("%d nodes are joining: wait until they have joined", joining)
	}
	return nil
}

// responds reports whether a node can be reached, regardless of what gossip says.
func (ad *admission) responds(ctx context.Context, nodeID string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err := ad.nodeStatus(ctx, nodeID, catalogGroup)
	return err == nil
}

// gossipKey derives the key for gossip from the join secret. Without a secret it returns nil.
func gossipKey(secret string) ([]byte, error) {
	if secret == "" {
		return nil, nil
	}
	return hkdf.Key(sha256.New, []byte(secret), nil, "holdfast gossip", 32)
}

// The purposes of a proof, for domain separation: a proof made for one purpose is invalid for the others.
const (
	proofOfRequest  = "holdfast join request"
	proofOfResponse = "holdfast join answer"
	proofOfMissing  = "holdfast missed member"
)

// joinProof returns an HMAC that proves knowledge of the secret. It is bound to a purpose and two subjects, such as the public keys of
// the joining node and the member.
func joinProof(secret, purpose, first, second string) []byte {
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte(purpose + "\n" + first + "\n" + second))
	return h.Sum(nil)
}
