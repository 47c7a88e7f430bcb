package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/latency"
	"github.com/holdfastdb/holdfast/node/lineage"
	"github.com/holdfastdb/holdfast/node/linger"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/node/watchers"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// catalogGroup is the ID of the catalog's Raft group. Every node has a replica of it.
const catalogGroup = 0

// Node is a running node. Its methods are safe for concurrent use.
//
// Open sets the fields and they do not change afterwards. The components are struct values rather than pointers, so one can be given
// another's methods before that one is initialized; see wire.go.
type Node struct {
	cfg    Config
	log    *slog.Logger
	memory memory

	// Storage.
	dir     *datadir.Dir
	disk    diskSize // measured once, by Open
	stores  stores
	lineage *lineage.Tracker
	syncs   latency.Meter // of the Raft logs

	// Network.
	net        *raftnet.Net
	peerServer *grpc.Server
	gossip     *gossip.Gossip
	router     *router
	gateway    *gateway
	confirmer  *confirmer
	messenger  messenger

	// The cluster as this node sees it.
	identity identity
	topology topologyCache
	catalog  catalogClient
	members  membership
	watchers watchers.Set // of the catalog

	// Replicas and their leaders.
	replicas     replicaSet
	balancer     leaderBalancer
	splitter     splitter
	writeGate    linger.Gate
	readGate     linger.Gate
	pacer        sleep.Pacer
	reconcileNow sleep.Wakeup // starts a round of the reconciler

	// Health.
	clock        *localClock
	skipClock    *timeskip.Clock // nil unless a test skips time
	clockMonitor clockMonitor
	space        spaceMonitor
	readiness    readiness

	// Lifetime.
	ctx       context.Context // cancelled by Close
	stop      context.CancelFunc
	loop      sync.WaitGroup // goroutines that must end before the replicas close
	work      sync.WaitGroup // goroutines that must end before the storage closes
	closeOnce sync.Once
	closeErr  error
}

// Open starts a node and returns once the node belongs to a cluster. Ready reports when it can serve requests. ctx limits only
// the startup, not the lifetime of the node.
func Open(ctx context.Context, cfg Config) (_ *Node, err error) {
	cfg.setDefaults()

	n := &Node{cfg: cfg, log: cfg.Logger, memory: divideMemory(cfg.Memory), clock: newLocalClock(cfg.Clock), reconcileNow: sleep.NewWakeup()}
	n.skipClock = timeskip.FromContext(ctx)
	n.cfg.OnFatal = func(err error) { cfg.OnFatal(datadir.WithAdvice(cfg.Dir, err)) }
	n.ctx, n.stop = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			err = errors.Join(err, n.Close())
		}
	}()

	if err := n.openStorage(ctx); err != nil {
		return nil, datadir.WithAdvice(cfg.Dir, err)
	}

	wireTopology(n)
	wireClockMonitor(n)

	// A replica must not win an election before the node knows whether its clock was wrong when it last ran.
	storedCorrection := n.clockMonitor.restore()

	if err := n.openNetwork(); err != nil {
		return nil, err
	}

	// Other nodes must know whether the disk is full as soon as this node is a member.
	space := n.space.watch()
	space.check()
	if err := newJoiner(n).enter(ctx); err != nil {
		return nil, datadir.WithAdvice(cfg.Dir, err)
	}

	if g, ok := n.Group(catalogGroup); ok && cfg.CampaignIfAlone {
		g.CampaignIfAlone()
	}

	n.loop.Go(newReconciler(n).run)
	n.work.Go(n.clockMonitor.run)
	n.work.Go(n.absenceLoop)
	n.work.Go(func() { n.members.announceLineage(func(string) bool { return true }) }) // to all: gossip knows no live nodes yet
	n.work.Go(func() { n.lineage.Run(n.ctx, func() { n.members.announceLineage(n.members.alive) }) })
	n.work.Go(func() { n.clockMonitor.persistLoop(storedCorrection) })
	n.work.Go(func() { newDiskWatch(n).run(n.ctx) })
	n.work.Go(func() { watchDataDir(n.ctx, n.dir.CheckPresent, n.cfg.OnFatal) })
	n.work.Go(newReclaimer(n).run)
	n.loop.Go(newAutoSplitter(n).run)
	n.work.Go(func() { n.dir.WatchKeyRing(n.ctx) })
	n.work.Go(func() { space.run(n.ctx) })
	return n, nil
}

// openStorage opens the data directory, the state database and the Raft logs.
func (n *Node) openStorage(ctx context.Context) (err error) {
	if n.dir, err = datadir.Open(ctx, n.cfg.dirOptions()); err != nil {
		return err
	}

	n.log = n.log.With("node", n.cfg.Name)
	wireIdentity(n)
	n.identity.setClusterID(n.dir.ClusterID())
	if n.identity.secret, err = n.dir.ResolveJoinSecret(n.cfg.JoinSecret, n.cfg.Bootstrap); err != nil {
		return err
	}

	catalogTypes := append([]fsm.Type{catalog.Type(n.cfg.SettingOwners...)}, n.cfg.CatalogTypes...)
	if n.stores.catalogTypes, err = fsm.New(catalogTypes...); err != nil {
		return err
	}
	if n.stores.shardTypes, err = fsm.New(n.cfg.Types...); err != nil {
		return err
	}

	slow := func(d time.Duration, path string) {
		n.log.Warn("a disk write is slow", "duration", d, "path", path)
	}

	n.disk = measureDisk(n.dir.Usage)
	n.stores.state, err = storage.Open(storage.Options{
		FS: n.cfg.FS, Dir: n.dir.State().Path, Logger: n.log, OnDiskSlow: slow, OnFatal: n.cfg.OnFatal,
		OpenFiles: n.cfg.OpenFiles, CacheBytes: n.memory.blocks, Keys: n.dir.Keys(), Divide: n.stores.shardTypes.Divide,
		MemTableBytes: min(n.memory.memtable, uint64(n.disk.logBytes())), MinFreeBytes: n.disk.reserve() / 2,
		LargeValueBytes: n.cfg.LargeValueBytes, Pacer: &n.pacer,
	})
	if err != nil {
		return err
	}

	// lineage.Open writes this start to the lineage file. That is safe only now that the state database's lock keeps other processes out.
	record, err := n.dir.LoadLineage()
	if err != nil {
		return err
	}
	n.lineage = lineage.Open(record, n.ClusterID, n.dir.SaveLineage)

	if n.stores.shardLogs, err = n.openLogs(n.dir.ShardLogs(), slow); err != nil {
		return err
	}

	n.stores.catalogLog, err = n.openLogs(n.dir.CatalogLog(), slow)
	return err
}

func (n *Node) openLogs(where datadir.Database, slow func(time.Duration, string)) (raftlog.Provider, error) {
	p, err := where.OpenLogs(raftlog.Options{
		FS: n.cfg.FS, Logger: n.log, OnSync: n.synced, OnDiskSlow: slow, OnFatal: n.cfg.OnFatal,
		LogBytes:   cmp.Or(n.cfg.LogBytes, n.disk.logBytes()),
		BeforeSync: n.cfg.BeforeSync, OpenFiles: n.cfg.OpenFiles, CacheBytes: n.memory.entries, Keys: n.dir.Keys(),
	})
	if err != nil {
		return nil, err
	}
	if n.cfg.WrapLog != nil {
		p = n.cfg.WrapLog(p)
	}
	return p, nil
}

// Pacer returns the pacer for background work on this node; see serve.PacerOf.
func (n *Node) Pacer() *sleep.Pacer { return &n.pacer }

// synced is called after each synced write to a Raft log.
func (n *Node) synced(took time.Duration) {
	n.syncs.Observe(took)
	n.pacer.Observe(took) // a follower's part in the latency of calls
	n.lineage.RecordWrite()
	if n.cfg.OnSync != nil {
		n.cfg.OnSync(took)
	}
}

// openNetwork starts the peer transport and gossip, connects the components that use them, and then accepts calls from peers.
func (n *Node) openNetwork() (err error) {
	n.net = raftnet.New(raftnet.Config{
		NodeID: n.ID(), ClusterID: n.ClusterID, Resolve: n.members.peerAddr, Dial: n.cfg.Dial,
		Addr: n.cfg.PeerAddr, Key: n.dir.PrivateKey(), KeyOf: n.members.keyOf,
		OnExpelled: n.identity.expelled, OnPeerExit: n.balancer.peerGone, Lineage: n.lineage,
		DiskStalled: n.diskStalled,
		Logger:      n.log, Heartbeat: n.cfg.Timing.Heartbeat, MaxAppendEntries: shard.MaxAppendEntries, SnapshotRate: n.cfg.SnapshotRate,
		InjectFaults: n.cfg.InjectFaults, Clock: n.cfg.Clock, OnFetch: n.replicas.serveFetchState,
	})

	wireRouting(n)

	key, err := gossipKey(n.identity.secret)
	if err != nil {
		return err
	}

	n.gossip, err = gossip.Start(gossip.Config{
		NodeID: n.ID(), Bind: n.cfg.Gossip, Advertise: n.cfg.Advertise, Transport: n.cfg.GossipTransport, Key: key,
		Join: n.cfg.Join, Identity: n.dir.PrivateKey(), KeyOf: n.topology.keyOf, Meta: n.meta(),
		OnChange: n.reconcileNow.Signal, OnMissingMember: n.identity.handleMissingMember, Logger: n.log,
	})
	if err != nil {
		return err
	}

	wireCluster(n)
	wireReplicas(n)
	wireHealth(n)
	registerHandlers(n)

	n.peerServer = grpc.NewServer(append(n.net.ServerOptions(), n.cfg.PeerOptions...)...)
	n.net.Register(n.peerServer)

	n.work.Go(func() {
		if err := n.peerServer.Serve(n.cfg.Peer); err != nil && n.ctx.Err() == nil {
			n.cfg.OnFatal(fmt.Errorf("serve other nodes: %w", err))
		}
	})
	return nil
}

// meta returns what this node announces about itself in gossip.
func (n *Node) meta() gossip.Meta {
	return gossip.Meta{
		ClusterID: n.ClusterID(), Peer: n.cfg.PeerAddr, Key: n.dir.PublicKey(),
		DiskFull: n.space.full.Load(), DiskLow: n.space.low.Load(), DiskTight: n.space.tight.Load(),
	}
}

// absenceLoop regularly probes and notifies the members that gossip reports as down.
func (n *Node) absenceLoop() {
	for sleep.For(n.ctx, sleep.UntilTick(reconcileEvery)) == nil {
		if t := n.topology.current(); t != nil {
			n.readiness.probeAbsent(t)
			n.members.notifyAbsent(t)
		}
	}
}

// TransferAllLeadership transfers the leadership of all groups to other nodes, as far as that is possible before ctx ends.
func (n *Node) TransferAllLeadership(ctx context.Context) { n.replicas.handOver(ctx) }

// beginHandOver runs TransferAllLeadership in the background.
func (n *Node) beginHandOver() { n.work.Go(func() { n.TransferAllLeadership(n.ctx) }) }

// Close hands over leadership, stops all goroutines and closes the files. Later calls return the result of the first.
func (n *Node) Close() error {
	n.closeOnce.Do(func() { n.closeErr = n.close() })
	return n.closeErr
}

// close implements Close. It must also work on a node that Open has only partly built.
func (n *Node) close() error {
	n.stop()
	if n.gateway != nil {
		n.gateway.close()
	}
	n.loop.Wait()

	// Once the operations in progress have finished, no replica is opened and the topology is not read again.
	n.replicas.locks.wait()
	n.topology.waitForRefresh()

	errs := n.replicas.closeGroups()

	if n.peerServer != nil {
		n.peerServer.Stop()
	}
	if n.confirmer != nil {
		n.confirmer.close()
	}
	if n.net != nil {
		n.net.Close()
	}
	if n.gossip != nil {
		errs = append(errs, n.gossip.Close())
	}
	n.work.Wait()

	errs = append(errs, n.replicas.closeLogs()...)
	errs = append(errs, n.stores.close())
	return errors.Join(errs...)
}

// Abort disconnects a node from its peers after a fatal error, in a process that does not exit. To the peers, the node has crashed.
//
// Unlike Close, Abort neither waits for the node's goroutines nor closes its databases: a goroutine that is blocked in Config.OnFatal
// may hold their locks, and others would panic on a closed database.
func (n *Node) Abort() {
	n.stop()
	go n.peerServer.Stop()
	go n.net.Close()
	go func() { _ = n.gossip.Close() }() // the fatal error is the one that matters
}

// DataDir returns the node's data directory.
func (n *Node) DataDir() *datadir.Dir { return n.dir }

// ID returns the node's ID.
func (n *Node) ID() string { return n.dir.NodeID() }

// ClusterID returns the ID of the node's cluster, or "" if the node has not joined one yet.
func (n *Node) ClusterID() string { return n.identity.clusterID() }

// ClientAddrs returns the addresses that the node publishes for gRPC and HTTP clients.
func (n *Node) ClientAddrs() (grpc, http string) { return n.cfg.GRPC, n.cfg.HTTP }

// GossipAddr returns the address through which other nodes can join.
func (n *Node) GossipAddr() string { return n.gossip.Addr() }

// Group returns this node's replica of a group, if it has an open one.
func (n *Node) Group(group uint32) (*shard.Group, bool) { return n.replicas.group(group) }

// Do executes calls atomically in a group, whichever node leads it. Retries are deduplicated, so the calls take effect at most once.
// After fsm.ErrOutcomeUnknown they may or may not have taken effect.
func (n *Node) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	out, err := n.gateway.do(ctx, group, calls)
	return out, n.members.withCause(group, err)
}

// Propose executes a frame on the node that leads the group. fsm.IsSafeToRetry reports whether an error means that the frame had no effect.
func (n *Node) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	out, err := n.router.propose(ctx, group, f)
	return out, n.members.withCause(group, err)
}

// Query executes read-only calls linearizably on the node that leads the group. It retries until ctx ends.
func (n *Node) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	results, applied, err := n.router.query(ctx, group, calls)
	return results, applied, n.members.withCause(group, err)
}
