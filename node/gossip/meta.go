package gossip

import (
	"crypto/ed25519"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/hashicorp/memberlist"
)

// Meta is the data that a node announces about itself. memberlist limits the length of its JSON; see fits.
type Meta struct {
	ClusterID string `json:"c,omitempty"` // empty until the node belongs to a cluster
	Peer      string `json:"p"`
	Key       string `json:"k"`           // public key, for nodes whose catalog does not contain it yet
	Full      bool   `json:"f,omitempty"` // the disk is nearly full
	Low       bool   `json:"l,omitempty"` // the disk has no space for bulk data; only from fsm.SharesLevel on
	Tight     bool   `json:"t,omitempty"` // the disk has no space for public writes; only from fsm.IsolationLevel on
	Signature []byte `json:"s,omitempty"` // set when it is sent
}

// fits returns an error if the data is too long for memberlist, or will be when the node belongs to a cluster and its
// disk is full.
func (m Meta) fits() error {
	m.ClusterID = strings.Repeat("0", 50)
	m.Full = true
	m.Signature = make([]byte, ed25519.SignatureSize)
	m.Low = true
	m.Tight = true
	b, err := json.Marshal(m)
	if err == nil && len(b) > memberlist.MetaMaxSize {
		err = fmt.Errorf("the address for other nodes is %d bytes too long: shorten it", len(b)-memberlist.MetaMaxSize)
	}
	return err
}

// AnyFull reports whether a live node has a disk that is nearly full, or low on space. It takes no lock.
func (g *Gossip) AnyFull() bool { return g.full.Load() > 0 }
