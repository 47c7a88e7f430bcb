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

// On loopback addresses gossip is not encrypted, and any local process can send it. Therefore nodes sign their data and
// their leads. Otherwise a single forged packet with the highest incarnation number could give a member a wrong address
// that nothing could correct.

// maxUnknown is how many live nodes are accepted that are not in the catalog. Only a few nodes join at a time.
const maxUnknown = 64

// text returns the part of a node's data that is signed.
func (m *Meta) text(nodeID string) []byte {
	parts := []string{"holdfast node", nodeID, m.ClusterID, m.Peer, strconv.FormatBool(m.Full)}
	if m.Low { // otherwise the text is the same as in older versions
		parts = append(parts, "low")
	}
	if m.Tight {
		parts = append(parts, "tight")
	}
	return []byte(strings.Join(parts, "\n"))
}

// text returns the part of a lead that is signed.
func (l *Lead) text() []byte {
	return fmt.Appendf(nil, "holdfast leader\n%s\n%d\n%d", l.NodeID, l.Group, l.Term)
}

func (g *Gossip) sign(text []byte) []byte {
	return ed25519.Sign(g.cfg.Identity, text)
}

// signed reports whether text was signed with the private key that belongs to the public key.
func signed(key string, text, signature []byte) bool {
	public, err := base64.RawURLEncoding.DecodeString(key)
	return err == nil && len(public) == ed25519.PublicKeySize && ed25519.Verify(public, text, signature)
}

// check returns nil if the node proves that it owns its id. The caller holds the lock.
func (g *Gossip) check(n *memberlist.Node, meta *Meta) error {
	if len(n.Meta) > memberlist.MetaMaxSize || len(n.Name) > maxNodeID {
		return errors.New("its data is too long")
	}

	// Every exchange of state repeats the data of all nodes. Stored data has been verified.
	heard, known := g.members[n.Name]
	verified := known && reflect.DeepEqual(&heard.Meta, meta)
	if !verified && !signed(meta.Key, meta.text(n.Name), meta.Signature) {
		return errors.New("its data is not signed with its key")
	}

	key, complete := g.cfg.KeyOf(n.Name)
	if complete && key == "" && !heard.Alive && g.unknown() >= maxUnknown {
		return fmt.Errorf("there are already %d nodes that are not members", maxUnknown)
	}

	if key = cmp.Or(key, heard.Meta.Key); key != "" && key != meta.Key {
		return errors.New("its key differs from that of the known node with this id")
	}
	return nil
}

// unknown returns the number of live nodes that are not in the catalog. The caller holds the lock.
func (g *Gossip) unknown() int {
	count := 0
	for id, m := range g.members {
		if key, _ := g.cfg.KeyOf(id); key == "" && m.Alive {
			count++
		}
	}
	return count
}

// trusts reports whether a lead was signed by the member that it names. Without a copy of the catalog, it uses the key
// from gossip.
func (g *Gossip) trusts(lead *Lead) bool {
	key, complete := g.cfg.KeyOf(lead.NodeID)
	if !complete {
		m, _ := g.Member(lead.NodeID)
		key = m.Meta.Key
	}
	return signed(key, lead.text(), lead.Signature)
}
