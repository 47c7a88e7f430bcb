package gossip

import (
	"encoding/json"

	"github.com/hashicorp/memberlist"

	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

// MissingMember is the message that a cluster sends to the gossip address of a member that is down. If the member lost its data
// and was mistakenly bootstrapped as a new cluster, the message lets it detect that it belongs to an existing one.
type MissingMember struct {
	ClusterID string `json:"c"` // the sender's cluster
	Name      string `json:"n"` // name of the missing member
	Proof     []byte `json:"p"` // proves that the sender knows the join secret
}

// message is the wire format of memberlist user messages: either a LeaderAnnouncement or a MissingMember. Older versions decode
// a MissingMember as a LeaderAnnouncement of term 0 and ignore it.
type message struct {
	LeaderAnnouncement
	Missed *MissingMember `json:"missed,omitempty"`
}

// SendMissingMember sends m to a gossip address in a single UDP packet. Delivery is best effort.
func (g *Gossip) SendMissingMember(addr string, m MissingMember) {
	if b, err := json.Marshal(message{Missed: &m}); err == nil {
		_ = g.list.SendToAddress(memberlist.Address{Addr: addr}, b) // the caller resends periodically
	}
}

func (a *guard) warnForeignCluster(mine, other string) {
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
