package node

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"
	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// Config configures a node.
type Config struct {
	Name, Zone string
	// NameIsDefault reports that Name is a default value. Such a node never replaces a dead member of the same name when it joins.
	NameIsDefault bool
	// Dir is the data directory.
	Dir string
	// FS is the file system; nil means the operating system's.
	FS vfs.FS
	// Encryption encrypts the data directory.
	Encryption datadir.Encryption
	// GRPC and HTTP are the addresses at which clients reach this node.
	GRPC, HTTP string
	// Peer accepts connections from other nodes. They dial PeerAddr, which defaults to the listener's address.
	Peer     net.Listener
	PeerAddr string
	// Dial connects to other nodes; nil means TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// InjectFaults lets simulations delay, duplicate or drop outgoing messages; see raftnet.Config.
	InjectFaults func(to string, send func())
	// PeerOptions are additional options of the gRPC server for other nodes.
	PeerOptions []grpc.ServerOption
	// Advertise is the host at which other nodes reach this node's gossip port, if it differs from the one in Gossip.
	Advertise string
	// Gossip is the address for gossip. GossipTransport replaces the network in tests.
	Gossip          string
	GossipTransport memberlist.Transport
	// JoinSecret is the secret of the cluster to join or to create; see admit.go. Members do not need it, because they
	// have stored it.
	JoinSecret string
	// RequireSecretOnLoopback requires the join secret even from nodes that connect over loopback.
	RequireSecretOnLoopback bool
	// Bootstrap creates a new cluster, unless the data directory already belongs to one.
	Bootstrap bool
	// MayBootstrap lets this node create the cluster if all nodes in Join respond and none belongs to a cluster. Join must
	// list all nodes, including this one, and only one of them may set MayBootstrap.
	MayBootstrap bool
	// HoldUpgrade makes the node publish the cluster's feature level instead of its own, so that the level rises only when
	// an operator finalizes the upgrade.
	HoldUpgrade bool
	// Join lists gossip addresses of the cluster to join.
	Join []string
	// Shards and Replicas are the number of shards of a new cluster, and of replicas of each shard.
	Shards   uint32
	Replicas int
	// BoltLog stores the shards' Raft logs in BoltDB files, like the catalog's log, instead of one shared Pebble
	// database.
	BoltLog bool
	// Types are the data types of the shards.
	Types []fsm.Type
	// CatalogTypes are the data types that run in the catalog's Raft group, alongside the catalog itself.
	CatalogTypes []fsm.Type
	// SettingOwners are the kinds of settings that the data types keep in the catalog.
	SettingOwners catalog.SettingOwners
	Timing        shard.Timing
	// CampaignIfAlone makes a replica that opens as the only voter of its group lead at once, instead of after a heartbeat timeout.
	CampaignIfAlone bool
	// LogBytes is the size at which a Raft log database rotates its write-ahead log; 0 derives it from the disk size.
	LogBytes int
	// LargeValueBytes is the size from which a value is stored separately from its key; 0 means the default of package storage.
	LargeValueBytes int
	// TrailingEntries is how many applied entries each Raft log keeps; 0 means the default of package shard.
	TrailingEntries uint64
	// SnapshotRate limits how many bytes of snapshots this node sends per second; 0 means unlimited. Replicas need a
	// snapshot if they are new or have been offline for a long time.
	SnapshotRate int
	Logger       *slog.Logger
	// Tracer records the spans of requests. It may be nil.
	Tracer *tracing.Tracer
	// Clock is the node's wall clock; nil means time.Now. Tests use it to simulate clock skew.
	Clock func() time.Time
	// OnSync is called with the duration of each synced write to a Raft log. It must not block.
	OnSync func(time.Duration)
	// CPUTime returns the CPU time of the calling thread. If it is nil, a shard's load is measured as elapsed time.
	CPUTime func() time.Duration
	// Settings must be the same on all nodes. The node reports them in its status.
	Settings []nodestatus.Setting
	// Version is the version of the binary, which the node reports in its status.
	Version string
	// CertificateExpiry returns the earliest expiry time of the certificates used for client connections, or the zero time. It may be
	// nil.
	CertificateExpiry func() time.Time
	// CertificateExpired reports whether the node's own certificate has expired, so that clients cannot connect. It may be nil.
	CertificateExpired func() bool
	// OnWaiting is called repeatedly, with the reason, while Open waits for other nodes. It must not block.
	OnWaiting func(reason error)
	// Memory is roughly how many bytes all caches of the node use together; 0 means 1 GiB. It excludes in-flight
	// requests and uncollected garbage.
	Memory int
	// MemoryWeights divides a shard's memory for rows among the data types, by type name; see fsm.Budget.Weights.
	MemoryWeights map[string]int
	// OpenFiles is roughly how many files each database of the node keeps open; 0 means the database's default.
	OpenFiles int
	// OnFatal is called with the reason when the node must stop. The default logs the error and exits. After an error
	// other than ErrRemoved it must not return, because a database cannot continue; see Node.Abort.
	OnFatal func(error)
	// The remaining fields are for simulations. WrapLog can wrap the Raft logs. BeforeSync is called before each sync
	// of a Raft log. OnCommit is called with entries of a group before they are applied, including entries that are replayed after a
	// restart.
	WrapLog    func(raftlog.Provider) raftlog.Provider
	BeforeSync func()
	OnCommit   func(group uint32, entries []*raft.Log)
}

// setDefaults fills in the optional fields.
func (c *Config) setDefaults() {
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.Memory = cmp.Or(c.Memory, defaultMemory)
	if c.Clock == nil {
		c.Clock = time.Now
	}
	if c.OnFatal == nil {
		c.OnFatal = exitOnFatal(c.Logger)
	}
	if c.PeerAddr == "" {
		c.PeerAddr = c.Peer.Addr().String()
	}
}

func exitOnFatal(log *slog.Logger) func(error) {
	return func(err error) {
		// An operator asked for the removal, so a supervisor need not restart the process.
		if errors.Is(err, ErrRemoved) {
			log.Info("stopping the process", "reason", err)
			os.Exit(0)
		}

		log.Error("the node failed, stopping the process", "error", err)
		os.Exit(1)
	}
}

// heartbeat returns Raft's heartbeat timeout, the unit of the constants whose names end in Beats.
func (c *Config) heartbeat() time.Duration { return cmp.Or(c.Timing.Heartbeat, time.Second) }

func (c *Config) certificateExpired() bool {
	return c.CertificateExpired != nil && c.CertificateExpired()
}

func (c *Config) dirOptions() datadir.Options {
	return datadir.Options{
		Path: c.Dir, FS: c.FS, Encryption: c.Encryption, BoltLog: c.BoltLog, Logger: c.Logger,
		AllowNew: c.Bootstrap || len(c.Join) > 0, OnFatal: c.OnFatal,
	}
}

// defaultMemory is the default of Config.Memory.
const defaultMemory = 1 << 30

// memory is the division of Config.Memory among the caches, in bytes.
type memory struct {
	machines int    // state machines of all shards
	blocks   int64  // blocks of the state database, with its memtables
	memtable uint64 // of the state database
	entries  int    // recent entries of the Raft logs
}

func divideMemory(bytes int) memory {
	return memory{
		machines: bytes / 8 * 5,
		blocks:   int64(bytes / 4),
		memtable: uint64(min(bytes/32, 32<<20)),
		entries:  min(bytes/16, 32<<20),
	}
}
