package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"
	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/latency"
	"github.com/holdfastdb/holdfast/node/lineage"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/node/watchers"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
)

// catalogGroup is the number of the catalog's group. Every node has a replica of it.
const catalogGroup = 0

// shardCommit is how far a follower of an idle shard may be behind. Unlike the catalog, shards are not read on
// followers.
const shardCommit = 2 * time.Second

// Config configures a node.
type Config struct {
	Name, Zone string
	// Unnamed reports that Name is a default. When such a node joins, it does not replace a dead member with that name.
	Unnamed bool
	// Dir is the data directory.
	Dir string
	// FS is the file system; nil means the operating system's.
	FS vfs.FS
	// Encryption encrypts the data directory.
	Encryption datadir.Encryption
	// GRPC and HTTP are the addresses at which others reach this node's services.
	GRPC, HTTP string
	// Peer accepts connections of other nodes. They use PeerAddr, which defaults to the listener's address.
	Peer     net.Listener
	PeerAddr string
	// Dial connects to other nodes; nil means TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// Tamper is for simulations; see raftnet.Config.
	Tamper func(to string, send func())
	// PeerOptions are additional options of the gRPC server for other nodes.
	PeerOptions []grpc.ServerOption
	// Advertise is the host at which others reach gossip, if it differs from the one in Gossip.
	Advertise string
	// Gossip is the address for gossip. GossipTransport replaces the network in tests.
	Gossip          string
	GossipTransport memberlist.Transport
	// JoinSecret is the secret of the cluster to join or to create; see proof.go. Members do not need it, because they
	// have stored it.
	JoinSecret string
	// DistrustLoopback makes nodes on this machine need the join secret too.
	DistrustLoopback bool
	// Bootstrap creates a new cluster, unless the data directory already belongs to one.
	Bootstrap bool
	// Founder lets this node create the cluster if all nodes of Join answer and none belongs to a cluster. Join must
	// list all nodes, including this one, and only one of them may be the founder.
	Founder bool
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
	// CatalogTypes are the data types that the catalog's group has in addition to the catalog.
	CatalogTypes []fsm.Type
	// SettingOwners are the kinds of settings that the data types keep in the catalog.
	SettingOwners catalog.Owners
	Timing        shard.Timing
	// LogBytes is raftlog.Options.LogBytes.
	LogBytes int
	// LargeValueBytes is storage.Options.LargeValueBytes; 0 means the default.
	LargeValueBytes int
	// TrailingEntries is how many applied entries each Raft log keeps; 0 means shard's default.
	TrailingEntries uint64
	// SnapshotRate limits how many bytes of snapshots this node sends per second; 0 means unlimited. Replicas need a
	// snapshot if they are new or were away for long.
	SnapshotRate int
	Logger       *slog.Logger
	// Tracer records the spans of requests. It may be nil.
	Tracer *tracing.Tracer
	// Clock is the node's wall clock; nil means time.Now. Tests set it wrong.
	Clock func() time.Time
	// OnSync is called after each synced write to a Raft log with the time that it took. It must not block.
	OnSync func(time.Duration)
	// CPUTime is shard.Config.CPUTime.
	CPUTime func() time.Duration
	// Settings are the settings on which all nodes must agree. The node reports them in its status.
	Settings []Setting
	// Version is the version of the program, which the node reports in its status.
	Version string
	// CertificateExpiry returns when the first certificate for clients expires, or the zero time. It may be nil.
	CertificateExpiry func() time.Time
	// CertificateExpired reports whether the node's own certificate has expired, so that clients cannot connect. It may be nil.
	CertificateExpired func() bool
	// OnWaiting is called with the reason, again and again, while the start waits for other nodes. It must not block.
	OnWaiting func(reason error)
	// Memory is roughly how many bytes all caches of the node use together; 0 means 1 GiB. Requests in progress and
	// garbage come on top.
	Memory int
	// MemoryWeights is fsm.Budget.Weights for the shards.
	MemoryWeights map[string]int
	// OpenFiles is roughly how many files each database of the node keeps open; 0 means their default.
	OpenFiles int
	// OnFatal is called with the reason when the node must stop. The default logs the error and exits.
	OnFatal func(error)
	// The remaining fields are for simulations. WrapLog can wrap the Raft logs. BeforeSync is called before each sync
	// of a Raft log. OnCommit is called with entries of a group before they are applied, and again when they are
	// applied again after a restart.
	WrapLog    func(raftlog.Provider) raftlog.Provider
	BeforeSync func()
	OnCommit   func(group uint32, entries []*raft.Log)
}

// Node is a running node. Its methods are safe for concurrent use.
type Node struct {
	cfg    Config
	log    *slog.Logger
	memory memory
	dir    *datadir.Dir
	secret string        // the join secret; set before the node belongs to a cluster
	joins  chan struct{} // semaphore: one node joins at a time

	state    *storage.Engine
	logs     raftlog.Provider // of the shards
	catLogs  raftlog.Provider // of the catalog
	shardReg *fsm.Registry
	catReg   *fsm.Registry

	lineage   *lineage.Book
	net       *raftnet.Net
	peers     *grpc.Server
	gossip    *gossip.Gossip
	router    *router
	gateway   *gateway
	confirmer *confirmer

	mu          sync.RWMutex
	groups      map[uint32]*member
	withoutData map[uint32]bool        // shards without data on this node; true while the data is being deleted
	cluster     atomic.Pointer[string] // cluster id

	// A replica is opened, deleted or created by a split only with its lock.
	replicaLocks groupLocks
	awaited      map[uint32]time.Time // by child: since when the reconcile loop waits for its parent to split

	// See topology.go.
	recorded, topology atomic.Pointer[catalog.Topology]
	reading            chan struct{} // semaphore for readTopology
	splits             struct {
		sync.Mutex
		seen []fsm.Division // applied by shards, but not in recorded
	}

	watchers watchers.Set

	absences absences
	serving  serving
	syncs    latency.Meter
	replaced sync.Once       // see missed
	slow     map[string]bool // nodes that answered slowly in this round; only for the reconcile loop
	planned  []fsm.Call      // catalog commands of this round; only for the reconcile loop

	// clockAhead is how far the right time was ahead of this node's clock at the last comparison, or 0 if the clock was
	// right; see clock.go.
	clockAhead atomic.Int64
	// clockBase is the result of clockDrift at the last comparison.
	clockBase atomic.Int64
	clockNews chan struct{} // wakes clockKeeper
	// clockOffset is how far this node's clock was ahead of the others' at the last comparison; nil before the first
	// one.
	clockOffset atomic.Pointer[time.Duration]
	// vouched is like a result of clockDrift, for a clock that another node agrees with; nil if there was none yet.
	vouched atomic.Pointer[int64]
	// clockDisputed is set while other clocks differ from this one, and no majority says which is right.
	clockDisputed atomic.Bool
	started       time.Time

	// level is the feature level that all members support. It is fsm.MinLevel until the topology is known.
	level atomic.Int64

	// full reports that the disk is nearly full; see space.go.
	full         atomic.Bool
	low          atomic.Bool            // it has no space for bulk data
	tight        atomic.Bool            // it has no space for the writes of public clients
	publicPaused atomic.Bool            // some shard depends on such a disk
	spare        atomic.Pointer[uint64] // see Status.DiskSpare
	disk         diskSize               // at the start

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup
	loop sync.WaitGroup // the reconcile loop, which opens replicas
	poke chan struct{}
	once sync.Once
	err  error
}

// member is a replica on this node.
type member struct {
	*shard.Group
	log raftlog.Log

	// Only for the reconcile loop.
	shards   int    // number of shards for which its budget was computed
	prepared uint32 // child of the last split for which it was prepared
}

// Open starts a node and returns when it belongs to a cluster. Ready reports when it can serve requests. ctx only
// limits the start.
func Open(ctx context.Context, cfg Config) (_ *Node, err error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Memory == 0 {
		cfg.Memory = defaultMemory
	}
	if cfg.Clock == nil {
		cfg.Clock = time.Now
	}

	if cfg.OnFatal == nil {
		cfg.OnFatal = func(err error) {
			if errors.Is(err, ErrRemoved) { // the operator wanted this: a supervisor need not restart the process
				cfg.Logger.Info("stopping the process", "reason", err)
				os.Exit(0)
			}
			cfg.Logger.Error("the node failed, stopping the process", "error", err)
			os.Exit(1)
		}
	}

	if cfg.PeerAddr == "" {
		cfg.PeerAddr = cfg.Peer.Addr().String()
	}

	n := &Node{cfg: cfg, memory: divide(cfg.Memory), log: cfg.Logger, groups: make(map[uint32]*member), withoutData: make(map[uint32]bool), slow: make(map[string]bool), poke: make(chan struct{}, 1), joins: make(chan struct{}, 1), clockNews: make(chan struct{}, 1), started: time.Now()}
	n.reading = make(chan struct{}, 1)
	n.awaited = make(map[uint32]time.Time)
	n.level.Store(fsm.MinLevel)
	n.clockBase.Store(n.clockDrift())
	n.ctx, n.stop = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			err = errors.Join(err, n.Close())
		}
	}()

	n.cfg.OnFatal = func(err error) { cfg.OnFatal(datadir.Explain(cfg.Dir, err)) }
	if err := n.openStorage(ctx); err != nil {
		return nil, datadir.Explain(cfg.Dir, err)
	}

	kept := n.recallClock() // before any replica can be elected
	if err := n.openNetwork(); err != nil {
		return nil, err
	}

	space := n.spaceWatch()
	space.look() // before other nodes learn of this one
	if err := n.enter(ctx); err != nil {
		return nil, datadir.Explain(cfg.Dir, err)
	}

	n.loop.Go(n.reconcileLoop)
	n.work.Go(n.clockLoop)
	n.work.Go(n.absenceLoop)
	n.work.Go(func() { n.announceLineage(func(string) bool { return true }) }) // gossip has not found the live nodes yet
	n.work.Go(func() { n.lineage.Run(n.ctx, func() { n.announceLineage(n.alive) }) })
	n.work.Go(func() { n.clockKeeper(kept) })
	n.work.Go(n.watchDisk)
	n.work.Go(n.watchPresence)
	n.work.Go(n.reclaimLoop)
	n.loop.Go(n.growthLoop)
	n.work.Go(func() { n.dir.FollowRing(n.ctx) })
	n.work.Go(func() { space.run(n.ctx) })
	return n, nil
}

func (c *Config) dirOptions() datadir.Options {
	return datadir.Options{
		Path: c.Dir, FS: c.FS, Encryption: c.Encryption, BoltLog: c.BoltLog, Logger: c.Logger,
		MayBeNew: c.Bootstrap || len(c.Join) > 0,
	}
}

func (n *Node) openStorage(ctx context.Context) (err error) {
	if n.dir, err = datadir.Open(ctx, n.cfg.dirOptions()); err != nil {
		return err
	}

	n.log = n.log.With("node", n.cfg.Name)
	n.setCluster(n.dir.ClusterID())
	if n.secret, err = n.dir.OpenSecret(n.cfg.JoinSecret, n.cfg.Bootstrap); err != nil {
		return err
	}

	if n.catReg, err = fsm.New(append([]fsm.Type{catalog.Type(n.cfg.SettingOwners...)}, n.cfg.CatalogTypes...)...); err != nil {
		return err
	}
	if n.shardReg, err = fsm.New(n.cfg.Types...); err != nil {
		return err
	}

	slow := func(d time.Duration, path string) {
		n.log.Warn("a write to the disk takes long", "duration", d, "path", path)
	}

	n.disk = n.measureDisk()
	n.state, err = storage.Open(storage.Options{
		FS: n.cfg.FS, Dir: n.dir.State().Path, Logger: n.log, OnDiskSlow: slow, OnFatal: n.cfg.OnFatal,
		OpenFiles: n.cfg.OpenFiles, CacheBytes: n.memory.blocks, Keys: n.dir.Keys(), Divide: n.shardReg.Divide,
		MemTableBytes: min(n.memory.memtable, uint64(n.disk.logBytes())), KeepFree: n.disk.reserve() / 2, LargeValueBytes: n.cfg.LargeValueBytes,
	})
	if err != nil {
		return err
	}

	if err := n.openLineage(); err != nil { // the state's lock keeps other processes out
		return err
	}
	if n.logs, err = n.openLogs(n.dir.ShardLogs(), slow); err != nil {
		return err
	}

	n.catLogs, err = n.openLogs(n.dir.CatalogLog(), slow)
	return err
}

func (n *Node) openLogs(where datadir.Part, slow func(time.Duration, string)) (p raftlog.Provider, err error) {
	if where.Bolt {
		p, err = bolt.Open(bolt.Options{Dir: where.Path, Keys: n.dir.Keys(), OnSync: n.synced, OnFatal: n.cfg.OnFatal})
	} else {
		p, err = raftlog.Open(raftlog.Options{
			FS: n.cfg.FS, Dir: where.Path, Logger: n.log, OnSync: n.synced, OnDiskSlow: slow, OnFatal: n.cfg.OnFatal,
			LogBytes:   cmp.Or(n.cfg.LogBytes, n.disk.logBytes()),
			BeforeSync: n.cfg.BeforeSync, OpenFiles: n.cfg.OpenFiles, CacheBytes: n.memory.entries, Keys: n.dir.Keys(),
		})
	}

	if err != nil {
		return nil, err // p would be a non-nil interface with a nil pointer
	}
	if n.cfg.WrapLog != nil {
		p = n.cfg.WrapLog(p)
	}
	return p, nil
}

func (n *Node) openNetwork() (err error) {
	n.net = raftnet.New(raftnet.Config{
		NodeID: n.ID(), ClusterID: n.ClusterID, Resolve: n.resolvePeer, Dial: n.cfg.Dial,
		Addr: n.cfg.PeerAddr, Key: n.dir.PrivateKey(), KeyOf: n.keyOf, OnExpelled: n.expelled, OnGone: n.peerGone, Lineage: n.lineage,
		DiskStalled: func() bool { return n.diskPending() > diskStall },
		Logger:      n.log, Heartbeat: n.cfg.Timing.Heartbeat, MaxAppendEntries: shard.MaxAppendEntries, SnapshotRate: n.cfg.SnapshotRate,
		Tamper: n.cfg.Tamper, Clock: n.cfg.Clock, OnFetch: n.lendState,
	})

	n.router = &router{
		nodeID: n.ID(), local: n.local, hint: n.gossipLeader, holders: n.holders, noSpace: n.noSpace, call: n.net.Call,
		log: n.log, tracer: n.cfg.Tracer,
	}

	n.gateway = newGateway(randomID(), n.cfg.Tracer, n.Now, n.router.propose)
	n.confirmer = newConfirmer(n.ID(), n.net.ConfirmTerms)
	n.net.Handle(callPropose, func(ctx context.Context, _ string, q []byte) ([]byte, error) { return n.router.servePropose(ctx, q) })
	n.net.Handle(callQuery, func(ctx context.Context, _ string, q []byte) ([]byte, error) { return n.router.serveQuery(ctx, q) })
	n.net.Handle(callRelay, func(ctx context.Context, _ string, q []byte) ([]byte, error) { return n.router.serveRelay(ctx, q) })
	n.net.HandleOpen(callJoin, n.serveJoin)
	n.net.Handle(callStatus, n.serveStatus)
	n.net.Handle(callCatalogAt, n.serveCatalogAt)
	n.net.Handle(callTransfer, n.serveTransfer)
	n.net.Handle(callSkip, n.serveSkip)
	n.net.Handle(callResetTime, n.serveResetTime)

	key, err := gossipKey(n.secret)
	if err != nil {
		return err
	}

	n.gossip, err = gossip.Start(gossip.Config{
		NodeID: n.ID(), Bind: n.cfg.Gossip, Advertise: n.cfg.Advertise, Transport: n.cfg.GossipTransport, Key: key,
		Join: n.cfg.Join, Identity: n.dir.PrivateKey(), KeyOf: n.keyInCatalog, Meta: n.meta(), OnChange: n.wake, OnMissed: n.missed, Logger: n.log,
	})
	if err != nil {
		return err
	}

	n.peers = grpc.NewServer(append(n.net.ServerOptions(), n.cfg.PeerOptions...)...)
	n.net.Register(n.peers)

	n.work.Go(func() {
		if err := n.peers.Serve(n.cfg.Peer); err != nil && n.ctx.Err() == nil {
			n.cfg.OnFatal(fmt.Errorf("serve other nodes: %w", err))
		}
	})
	return nil
}

func (n *Node) meta() gossip.Meta {
	return gossip.Meta{ClusterID: n.ClusterID(), Peer: n.cfg.PeerAddr, Key: n.dir.PublicKey(), Full: n.full.Load(), Low: n.low.Load()}
}

// DataDir returns the node's data directory.
func (n *Node) DataDir() *datadir.Dir { return n.dir }

// ID returns the node's id.
func (n *Node) ID() string { return n.dir.NodeID() }

// ClusterID returns the id of the node's cluster, or "" if it belongs to none yet.
func (n *Node) ClusterID() string { return *n.cluster.Load() }

func (n *Node) setCluster(id string) { n.cluster.Store(&id) }

func (n *Node) gossipLeader(group uint32) (string, bool) {
	lead, ok := n.gossip.Leader(group)
	return lead.NodeID, ok
}

func (n *Node) local(group uint32) (replica, bool) {
	g, ok := n.Group(group)
	return g, ok
}

// Group returns this node's replica of a group.
func (n *Node) Group(group uint32) (*shard.Group, bool) {
	n.mu.RLock()
	defer n.mu.RUnlock()

	m, ok := n.groups[group]
	if !ok {
		return nil, false
	}
	return m.Group, true
}

func (n *Node) members() map[uint32]*member {
	n.mu.RLock()
	defer n.mu.RUnlock()

	groups := make(map[uint32]*member, len(n.groups))
	for id, m := range n.groups {
		groups[id] = m
	}
	return groups
}

// shards returns the number of shards in the cluster.
func (n *Node) shards() int {
	if t := n.topology.Load(); t != nil {
		return max(len(t.Shards), 1)
	}
	return 1
}
