package gossip

import (
	"encoding/json"

	"github.com/hashicorp/memberlist"

	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

// Missed tells the process at the address of an absent member which node its cluster expects there. That process may have
// lost the member's data and founded another cluster.
type Missed struct {
	ClusterID string `json:"c"`
	Name      string `json:"n"` // of the member
	Proof     []byte `json:"p"` // of the join secret
}

// message is a Lead or a Missed. Versions that do not know the latter read it as a lead without a term, and ignore it.
type message struct {
	Lead
	Missed *Missed `json:"missed,omitempty"`
}

// Miss sends a single packet to an address. It may be lost.
func (g *Gossip) Miss(addr string, m Missed) {
	if b, err := json.Marshal(message{Missed: &m}); err == nil {
		_ = g.list.SendToAddress(memberlist.Address{Addr: addr}, b) // the caller repeats it
	}
}

func (a *guard) warnOfCluster(mine, other string) {
	log := a.cfg.Logger.With("cluster", mine, "other_cluster", other)
	switch {
	case clusterid.Replaces(other, mine):
		log.Warn("the cluster was recovered without this node: stop it, and join again with a new data directory")
	case clusterid.Replaces(mine, other):
		log.Warn("a node from before the recovery is running: stop it, and let it join again with a new data directory")
	default:
		log.Warn("received gossip from nodes of another cluster: if a member lost its data and was started with --bootstrap, stop it, and start it with --join and a new data directory")
	}
}
