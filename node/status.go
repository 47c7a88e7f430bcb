package node

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/shard"
)

// Status is what a node reports about itself. Nodes exchange it as JSON, so the field names are part of the peer protocol.
type Status struct {
	NodeID    string
	DiskFull  bool // the disk is nearly full
	DiskLow   bool `json:",omitempty"` // the disk has no space for bulk data
	DiskTight bool `json:",omitempty"` // the disk has no space for the writes of public clients
	Groups    []shard.Status
	// DiskSpare is how many bytes can be added until the disk is nearly full, or nil if that is unknown.
	DiskSpare *uint64 `json:",omitempty"`
	// CertificateExpiry is the earliest expiry time of the certificates for client connections; see Config.CertificateExpiry.
	CertificateExpiry time.Time `json:",omitzero"`
	// CertificateExpired is true if the node's own certificate has expired, so that clients cannot connect.
	CertificateExpired bool   `json:",omitempty"`
	Version            string `json:",omitempty"`
	// Level is the feature level of the node's binary. Builds below fsm.IsolationLevel leave it out.
	Level int `json:",omitempty"`
	// DiskHangs is true while a write to a Raft log is stalled, during which the node does not lead.
	DiskHangs bool `json:",omitempty"`
	// SyncTime is the typical duration of a Raft log sync.
	SyncTime time.Duration `json:",omitempty"`
	// ClockAhead is how far the node's clock is ahead of the majority's, or 0 if it is correct. ClockDisputed is true if clocks
	// differ and no majority agrees on the time.
	ClockAhead    time.Duration `json:",omitempty"`
	ClockDisputed bool          `json:",omitempty"`
	// Silent maps the IDs of unresponsive peers to how long they have not responded.
	Silent   map[string]time.Duration `json:",omitempty"`
	Settings []Setting                `json:",omitempty"`
}

// Setting is a setting on which all nodes must agree.
type Setting struct {
	Name, Value string
	// Accepts lists alternative values that are tolerated on other nodes, for example while keys are rotated.
	Accepts []string `json:",omitempty"`
}

// LocalStatus returns the status of this node and its replicas.
func (n *Node) LocalStatus() Status {
	s := n.statusWithoutGroups()
	for _, m := range n.replicas.all() {
		s.Groups = append(s.Groups, m.Status())
	}
	return s
}

func (n *Node) statusWithoutGroups() Status {
	s := Status{
		NodeID: n.ID(), Version: n.cfg.Version, Level: fsm.Level, Settings: n.cfg.Settings, Silent: n.UnresponsivePeers(),
		DiskFull: n.space.full.Load(), DiskLow: n.space.low.Load(), DiskTight: n.space.tight.Load(), DiskSpare: n.space.spare.Load(),
		DiskHangs: n.diskStalled(), SyncTime: n.syncs.Typical(),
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
		s = n.statusWithoutGroups()
		if g, ok := n.Group(uint32(group)); ok {
			s.Groups = []shard.Status{g.Status()}
		}
	}

	for i := range s.Groups {
		// Every node is a member of the catalog's group. To keep responses small, only the leader lists the learners.
		g := &s.Groups[i]
		isFollower := g.Leader != "" && g.Leader != g.ReplicaID
		if g.Group == catalogGroup && isFollower {
			g.Members = slices.DeleteFunc(g.Members, func(m shard.Member) bool { return !m.Voter })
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
