package gossip

import (
	"crypto/ed25519"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/hashicorp/memberlist"
)

// Meta is the metadata that a node gossips about itself. memberlist limits its encoded size; see checkSize.
type Meta struct {
	ClusterID string `json:"c,omitempty"` // empty until the node belongs to a cluster
	Peer      string `json:"p"`           // address for Raft and other peer traffic
	Key       string `json:"k"`           // the node's public key, for peers that do not have it in their catalog yet
	DiskFull  bool   `json:"f,omitempty"` // the disk is nearly full
	DiskLow   bool   `json:"l,omitempty"` // the disk has no space for bulk data; requires fsm.FairShareLevel
	DiskTight bool   `json:"t,omitempty"` // the disk has no space for public writes; requires fsm.IsolationLevel
	Signature []byte `json:"s,omitempty"` // filled in when the metadata is sent
}

// checkSize returns an error if the metadata could exceed memberlist's limit once the cluster id, the disk flags and the
// signature are set.
func (m Meta) checkSize() error {
	m.ClusterID = strings.Repeat("0", 50)
	m.DiskFull = true
	m.Signature = make([]byte, ed25519.SignatureSize)
	m.DiskLow = true
	m.DiskTight = true
	b, err := json.Marshal(m)
	if err == nil && len(b) > memberlist.MetaMaxSize {
		err = fmt.Errorf("the peer address is %d bytes too long: shorten it", len(b)-memberlist.MetaMaxSize)
	}
	return err
}

// AnyFull reports whether the disk of any live node is nearly full or low on space. It is lock-free.
func (g *Gossip) AnyFull() bool { return g.fullNodes.Load() > 0 }
