// Package nodestatus defines what a node reports about itself. Package node fills in the reports, and rpc/operations/cluster
// computes the cluster's health from them.
package nodestatus

import "time"

// Report is the status of a node, without its replicas. Nodes exchange it as JSON, so the JSON names are part of the peer protocol.
type Report struct {
	NodeID    string
	DiskFull  bool // the disk is nearly full
	DiskLow   bool `json:",omitempty"` // the disk has no space for bulk data
	DiskTight bool `json:",omitempty"` // the disk has no space for the writes of public clients
	// DiskHeadroom is how many bytes can be added until the disk is nearly full, or nil if that is unknown.
	DiskHeadroom *uint64 `json:"DiskSpare,omitempty"`
	// CertificateExpiry is the earliest expiry time of the certificates for client connections. It is zero without TLS.
	CertificateExpiry time.Time `json:",omitzero"`
	// CertificateExpired is true if the node's own certificate has expired, so that clients cannot connect.
	CertificateExpired bool   `json:",omitempty"`
	Version            string `json:",omitempty"`
	// Level is the feature level of the node's binary. Builds below fsm.IsolationLevel leave it out.
	Level int `json:",omitempty"`
	// DiskStalled is true while a write to a Raft log is stalled, during which the node does not lead.
	DiskStalled bool `json:"DiskHangs,omitempty"`
	// SyncTime is the typical duration of a Raft log sync.
	SyncTime time.Duration `json:",omitempty"`
	// ClockAhead is how far the node's clock is ahead of the majority's, or 0 if it is correct. ClockDisputed is true if clocks
	// differ and no majority agrees on the time.
	ClockAhead    time.Duration `json:",omitempty"`
	ClockDisputed bool          `json:",omitempty"`
	// UnresponsivePeers maps the IDs of unresponsive peers to how long they have not responded.
	UnresponsivePeers map[string]time.Duration `json:"Silent,omitempty"`
	Settings          []Setting                `json:",omitempty"`
}

// Setting is a setting on which all nodes must agree.
type Setting struct {
	Name, Value string
	// Accepts lists alternative values that are tolerated on other nodes, for example while keys are rotated.
	Accepts []string `json:",omitempty"`
}

// Member is a replica in the Raft configuration of its group.
type Member struct {
	ReplicaID string
	Voter     bool
}

// Repair describes how the cluster will react to members that are down.
type Repair struct {
	// DownFor maps the IDs of absent members to how long they have been down.
	DownFor map[string]time.Duration
	// RepairAfter is how long a node may be down before its replicas are replaced; 0 means forever.
	RepairAfter time.Duration
	// Partitioned is true if so many nodes are down that a network partition is assumed, and no replicas are replaced.
	Partitioned bool
	// CatalogVoters is how many voters the catalog's group should have.
	CatalogVoters int
	// ZoneFaultTolerant reports whether replicas can be placed so that any one zone may fail.
	ZoneFaultTolerant bool
}
