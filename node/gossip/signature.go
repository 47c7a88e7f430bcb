package gossip

import (
	"cmp"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"

	"github.com/hashicorp/memberlist"
)

// Gossip on a loopback address is unencrypted, so any local process can send it. Nodes therefore sign their metadata and
// leader announcements. Otherwise, one forged packet with the highest incarnation number could permanently give a member
// the wrong address.

// maxUnknown is the maximum number of live nodes that are not in the catalog. Legitimate ones are still joining, so they are few.
const maxUnknown = 64

// signedBytes returns the bytes that the metadata's signature covers.
func (m *Meta) signedBytes(nodeID string) []byte {
	parts := []string{"holdfast node", nodeID, m.ClusterID, m.Peer, strconv.FormatBool(m.DiskFull)}
	if m.DiskLow { // appended only if set, so that older versions can verify the signature
		parts = append(parts, "low")
	}
	if m.DiskTight {
		parts = append(parts, "tight")
	}
	return []byte(strings.Join(parts, "\n"))
}

// signedBytes returns the bytes that the announcement's signature covers.
func (l *LeaderAnnouncement) signedBytes() []byte {
	return fmt.Appendf(nil, "holdfast leader\n%s\n%d\n%d", l.NodeID, l.Group, l.Term)
}

func (g *Gossip) sign(text []byte) []byte {
	return ed25519.Sign(g.cfg.Identity, text)
}

// verifySignature reports whether signature is a valid signature of text under the base64-encoded public key.
func verifySignature(key string, text, signature []byte) bool {
	public, err := base64.RawURLEncoding.DecodeString(key)
	return err == nil && len(public) == ed25519.PublicKeySize && ed25519.Verify(public, text, signature)
}

// verifyNode returns an error unless the node's metadata is signed with the key known for its id, if any. It also
// enforces maxUnknown. g.mu must be held.
func (g *Gossip) verifyNode(n *memberlist.Node, meta *Meta) error {
	if len(n.Meta) > memberlist.MetaMaxSize || len(n.Name) > maxNodeID {
		return errors.New("its metadata is too long")
	}

	// Every memberlist state sync (push/pull) resends all metadata. Skip the signature check if meta equals the copy verified earlier.
	stored, known := g.members[n.Name]
	verified := known && reflect.DeepEqual(&stored.Meta, meta)
	if !verified && !verifySignature(meta.Key, meta.signedBytes(n.Name), meta.Signature) {
		return errors.New("its metadata is not signed with its key")
	}

	key, complete := g.cfg.KeyOf(n.Name)
	if complete && key == "" && !stored.Alive && g.countUnknown() >= maxUnknown {
		return fmt.Errorf("there are already %d nodes that are not members", maxUnknown)
	}

	if key = cmp.Or(key, stored.Meta.Key); key != "" && key != meta.Key {
		return errors.New("its key differs from that of the known node with this id")
	}
	return nil
}

// countUnknown returns the number of live nodes that are not in the catalog. g.mu must be held.
func (g *Gossip) countUnknown() int {
	count := 0
	for id, m := range g.members {
		if key, _ := g.cfg.KeyOf(id); key == "" && m.Alive {
			count++
		}
	}
	return count
}

// verifyAnnouncement reports whether an announcement was signed by the announced leader. The leader's key comes from the catalog, or
// from gossip while this node has no copy of the catalog.
func (g *Gossip) verifyAnnouncement(lead *LeaderAnnouncement) bool {
	key, complete := g.cfg.KeyOf(lead.NodeID)
	if !complete {
		m, _ := g.Member(lead.NodeID)
		key = m.Meta.Key
	}
	return verifySignature(key, lead.signedBytes(), lead.Signature)
}
