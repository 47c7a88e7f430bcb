package node

import (
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Any machine that knows a cluster's join secret may join the cluster. Every member stores the secret in secretFile, as
// 64 hexadecimal digits. A node proves that it knows the secret without sending it, see joinProof. The key that
// encrypts gossip is derived from the secret.
const secretFile = "join-secret"

// secretDigits is the number of hexadecimal digits of 32 bytes.
const secretDigits = 64

func checkSecret(text string) error {
	if b, err := hex.DecodeString(text); err != nil || 2*len(b) != secretDigits {
		return fmt.Errorf("a join secret has %d hexadecimal digits: print the cluster's secret with holdfast debug join-secret on any member, or create one with openssl rand -hex 32", secretDigits)
	}
	return nil
}

// openSecret sets the join secret: the one that the node was given, the one in its directory, or a new one for a new
// cluster.
func (n *Node) openSecret(filesystem vfs.FS) error {
	given := strings.TrimSpace(n.cfg.JoinSecret)
	if given != "" {
		if err := checkSecret(given); err != nil {
			return err
		}
	}
	if n.ClusterID() == "" && !n.cfg.Bootstrap {
		n.secret = given // stored when the cluster has accepted it
		return nil
	}
	path := filesystem.PathJoin(n.cfg.Dir, secretFile)
	kept, err := readSecret(filesystem, path, n.keys != nil)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	switch {
	case kept != "" && (given == "" || given == kept):
		n.secret = kept
		return nil
	case kept != "" && n.ClusterID() != "":
		return fmt.Errorf("--join-secret-file does not have the cluster's join secret: omit the flag; to change the secret, stop all nodes, remove %s on each and start them with the new one", path)
	case given == "" && n.ClusterID() != "":
		return nil // the cluster is older than join secrets
	case given == "":
		given = newID() + newID()
	}
	return n.keepSecret(given)
}

func readSecret(filesystem vfs.FS, path string, encrypted bool) (string, error) {
	text, err := readFile(filesystem, path)
	if err != nil {
		return "", fmt.Errorf("read the join secret: %w", err)
	}
	if encrypted && len(text) == 0 { // a file that is shorter than the encryption header reads as empty
		return "", fmt.Errorf("%s is truncated or not encrypted: move it out of the data directory and start with --join-secret-file", path)
	}
	return strings.TrimSpace(string(text)), nil
}

func (n *Node) keepSecret(secret string) error {
	n.secret = secret
	if secret == "" {
		return nil
	}
	if err := replaceFile(n.keys.FS(n.filesystem()), n.cfg.Dir, secretFile, []byte(secret+"\n")); err != nil {
		return fmt.Errorf("write the join secret: %w", err)
	}
	return nil
}

// JoinSecret returns the secret that other machines need to join this node's cluster, or "" if the cluster has none.
func (n *Node) JoinSecret() string { return n.secret }

// gossipKey derives the key for gossip from the join secret. Without a secret it returns nil.
func gossipKey(secret string) ([]byte, error) {
	if secret == "" {
		return nil, nil
	}
	return hkdf.Key(sha256.New, []byte(secret), nil, "holdfast gossip", 32)
}

// The two directions of a proof. They differ so that one cannot be used as the other.
const (
	proofOfJoiner = "holdfast join request"
	proofOfMember = "holdfast join answer"
)

// joinProof proves that its sender knows the secret. It is valid only between the nodes with these two keys.
func joinProof(secret, direction, joinerKey, memberKey string) []byte {
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte(direction + "\n" + joinerKey + "\n" + memberKey))
	return h.Sum(nil)
}
