package node

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/node/shard"
)

// Status is what a node reports about itself. Nodes exchange it as JSON, so the field names are part of the peer protocol.
type Status struct {
	nodestatus.Report
	Groups []shard.Status
}

// LocalStatus returns the status of this node and its replicas.
func (n *Node) LocalStatus() Status {
	s := Status{Report: n.report()}
	for _, m := range n.replicas.all() {
		s.Groups = append(s.Groups, m.Status())
	}
	return s
}

func (n *Node) report() nodestatus.Report {
	s := nodestatus.Report{
		NodeID: n.ID(), Version: n.cfg.Version, Level: fsm.Level, Settings: n.cfg.Settings, UnresponsivePeers: n.UnresponsivePeers(),
		DiskFull: n.space.full.Load(), DiskLow: n.space.low.Load(), DiskTight: n.space.tight.Load(), DiskHeadroom: n.space.spare.Load(),
		DiskStalled: n.diskStalled(), SyncTime: n.syncs.Typical(),
		ClockAhead: -n.clock.correction(), ClockDisputed: n.clockMonitor.disputed.Load(),
	}

	if n.cfg.CertificateExpiry != nil {
		s.CertificateExpiry = n.cfg.CertificateExpiry()
	}
	s.CertificateExpired = n.cfg.certificateExpired()
	return s
}

// serveStatus handles callStatus. The response includes the replica of the requested group, or all replicas if the request is empty.
func (n *Node) serveStatus(_ context.Context, request []byte) ([]byte, error) {
	var s Status
	if group, used := binary.Uvarint(request); used <= 0 {
		s = n.LocalStatus()
	} else {
		s.Report = n.report()
		if g, ok := n.Group(uint32(group)); ok {
			s.Groups = []shard.Status{g.Status()}
		}
	}

	for i := range s.Groups {
		// Every node is a member of the catalog's group. To keep responses small, only the leader lists the learners.
		g := &s.Groups[i]
		isFollower := g.Leader != "" && g.Leader != g.ReplicaID
		if g.Group == catalogGroup && isFollower {
			g.Members = slices.DeleteFunc(g.Members, func(m nodestatus.Member) bool { return !m.Voter })
		}
	}
	return json.Marshal(s)
}

// ClusterStatus returns the status of all members by node ID. Members that do not respond are missing from the result.
func (n *Node) ClusterStatus(ctx context.Context) map[string]Status {
	all := make(map[string]Status)
	for id, resp := range n.messenger.callAll(ctx, callStatus, nil) {
		var s Status
		if json.Unmarshal(resp, &s) == nil {
			all[id] = s
		}
	}
	return all
}

// UnresponsivePeers maps the IDs of unresponsive peers to how long they have not responded to this node.
func (n *Node) UnresponsivePeers() map[string]time.Duration { return n.net.Unresponsive() }
