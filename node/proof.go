package node

import (
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
)

// Any machine that knows a cluster's join secret may join the cluster. A node proves that it knows the secret without
// sending it. The key that encrypts gossip is derived from the secret.

// JoinSecret returns the secret that other machines need to join this node's cluster, or "" if the cluster has none.
func (n *Node) JoinSecret() string { return n.secret }

func (n *Node) keepSecret(secret string) error {
	n.secret = secret
	return n.dir.KeepSecret(secret)
}

// gossipKey derives the key for gossip from the join secret. Without a secret it returns nil.
func gossipKey(secret string) ([]byte, error) {
	if secret == "" {
		return nil, nil
	}
	return hkdf.Key(sha256.New, []byte(secret), nil, "holdfast gossip", 32)
}

// The purposes of a proof. They differ so that one cannot be used for another.
const (
	proofOfJoiner  = "holdfast join request"
	proofOfMember  = "holdfast join answer"
	proofOfMissing = "holdfast missed member"
)

// joinProof proves that its sender knows the secret. It is valid only for its purpose and the two subjects, such as
// the keys of a joiner and a member.
func joinProof(secret, purpose, first, second string) []byte {
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte(purpose + "\n" + first + "\n" + second))
	return h.Sum(nil)
}
