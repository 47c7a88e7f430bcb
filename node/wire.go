package node

import (
	"cmp"
	"context"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file connects the components of a node. They have cyclic dependencies, which works because a method value such as
// n.members.alive binds the address of the field: it can be handed out before the field is set, as long as it is not called yet.

func wireIdentity(n *Node) {
	n.identity = identity{
		name: n.cfg.Name, dirPath: n.cfg.Dir, distrustLoopback: n.cfg.RequireSecretOnLoopback,
		storeSecret: n.dir.SaveJoinSecret, topology: n.topology.current, catalogView: n.catalog.view, fatal: n.cfg.OnFatal,
		retractLineage: func() { n.lineage.Retract() },
	}
}

func wireTopology(n *Node) {
	n.topology = topologyCache{
		ctx: n.ctx, catalogView: n.replicas.appliedCatalog, storeLevel: n.dir.SaveFeatureLevel, syncState: n.stores.state.Sync,
		changed: n.catalogChanged, fatal: n.cfg.OnFatal, refreshing: make(chan struct{}, 1),
	}
	n.topology.featureLevel.Store(fsm.MinLevel)
}

// catalogChanged wakes everything that reacts to the catalog or the topology. It does not block.
func (n *Node) catalogChanged() {
	n.reconcileNow.Signal()
	n.watchers.Notify()
}

// wireClockMonitor creates the clock monitor. It runs before n.net is set, so it uses closures instead of n.net's method values.
func wireClockMonitor(n *Node) {
	n.clockMonitor = clockMonitor{
		ctx: n.ctx, log: n.log, self: n.ID(), clock: n.clock, topology: n.topology.current, alive: n.members.alive,
		load: n.dir.LoadClockOffset, store: n.dir.SaveClockOffset, compared: sleep.NewWakeup(),
		ping: func(ctx context.Context, nodeID string) error {
			_, err := n.net.ConfirmTerms(ctx, nodeID, nil)
			return err
		},
		peerTime: func(nodeID string) (time.Time, bool) { return n.net.PeerTime(nodeID) },
	}
}

// wireRouting creates the request path. It runs before gossip starts.
func wireRouting(n *Node) {
	n.router = &router{
		nodeID: n.ID(), noSpace: n.space.noSpace, call: n.net.Call, tracer: n.cfg.Tracer,
		local:        func(group uint32) (replica, bool) { return n.replicas.group(group) },
		replicaHosts: func(group uint32) []string { return replicaNodes(n.topology.current(), group) },
		hint: func(group uint32) (string, bool) {
			lead, ok := n.gossip.Leader(group)
			return lead.NodeID, ok
		},
	}
	n.gateway = newGateway(randomID(), n.cfg.Tracer, n.Now, n.router.propose)
	n.confirmer = newConfirmer(n.net.ConfirmTerms)
}

func wireCluster(n *Node) {
	n.messenger = messenger{call: n.net.Call, fetch: n.net.Fetch, topology: n.topology.current, alive: n.members.alive}
	n.members = membership{
		ctx: n.ctx, self: n.ID(), gossip: n.gossip, greet: n.net.Ping,
		topology: n.topology.current, group: n.replicas.group, secret: n.identity.joinSecret,
	}
	n.catalog = catalogClient{
		log: n.log, do: n.gateway.do, withCause: n.members.withCause, call: n.net.Call,
		group: n.replicas.group, topology: n.topology.current, alive: n.members.alive, notifyWatchers: n.watchers.NotifyAndWait,
		storedView: func() kv.View { return n.stores.state.Shard(catalogGroup).View() },
	}
}

func wireReplicas(n *Node) {
	n.replicas = replicaSet{
		ctx: n.ctx, log: n.log, self: n.ID(), stores: &n.stores, boltLog: n.cfg.BoltLog, heartbeat: n.cfg.heartbeat(),
		start: n.startGroup, budget: n.budget,
		recorded: n.topology.recorded, shardCount: n.topology.shardCount, observeSplit: n.topology.observeSplit,
		spawn: n.work.Go, wake: n.reconcileNow.Signal, fatal: n.cfg.OnFatal,
		groups: make(map[uint32]*localReplica), withoutData: make(map[uint32]bool), awaitedSince: make(map[uint32]time.Time),
	}
	n.balancer = leaderBalancer{
		ctx: n.ctx, log: n.log, heartbeat: n.cfg.heartbeat(), spawn: n.work.Go,
		topology: n.topology.current, group: n.replicas.group, replicas: n.replicas.all,
		alive: n.members.alive, leader: n.members.leader, voters: n.members.voters,
		call: n.net.Call, awayWithin: n.net.WasUnresponsive, nodeStatus: n.messenger.nodeStatus, caughtUp: n.messenger.caughtUp,
		clockOK: n.clockMonitor.peerClockOK, syncTime: n.syncs.Typical,
	}
	n.splitter = splitter{query: n.Query, execute: n.catalog.execute, recorded: n.topology.recorded, awaitTopology: n.topology.await}
}

func wireHealth(n *Node) {
	n.space = spaceMonitor{
		log: n.log, self: n.ID(), usage: n.dir.Usage, gossip: n.gossip, handOver: n.beginHandOver,
		topology: n.topology.current, level: n.topology.level,
		publish: func() error { return n.gossip.SetMeta(n.meta()) },
	}
	n.readiness = readiness{
		ctx: n.ctx, self: n.ID(), heartbeat: n.cfg.heartbeat(), certificateExpired: n.cfg.certificateExpired,
		topology: n.topology.current, group: n.replicas.group, diskStalled: n.diskStalled,
		alive: n.members.alive, quorumLossReason: n.members.quorumLossReason, refusesConnections: n.net.ConnectionRefused,
	}
}

// Method names of the calls between nodes.
const (
	callPropose   = "propose"
	callQuery     = "query"
	callJoin      = "join"       // adds the sender to the cluster
	callStatus    = "status"     // returns a Status
	callCatalogAt = "catalog-at" // waits until the receiver has applied a catalog entry
	callTransfer  = "transfer"   // asks a leader to transfer leadership
	callSkip      = "skip"       // asks the leader of a halted group to skip an entry
	callResetTime = "reset-time" // asks a leader to set shard time to its clock
)

func registerHandlers(n *Node) {
	handle := func(method string, serve func(context.Context, []byte) ([]byte, error)) {
		n.net.Handle(method, func(ctx context.Context, _ string, request []byte) ([]byte, error) { return serve(ctx, request) })
	}
	repairs := &repairHandler{log: n.log, group: n.replicas.group, topology: n.topology.current, clockWrong: n.clock.wrong}

	handle(callPropose, n.router.servePropose)
	handle(callQuery, n.router.serveQuery)
	handle(callRelay, n.router.serveRelay)
	n.net.HandleNonMember(callJoin, newAdmission(n).serveJoin)
	handle(callStatus, n.serveStatus)
	handle(callCatalogAt, n.catalog.serveCatalogAt)
	handle(callTransfer, n.balancer.serveTransfer)
	handle(callSkip, repairs.serveSkip)
	handle(callResetTime, repairs.serveResetTime)
}

func newJoiner(n *Node) *joiner {
	return &joiner{
		ctx: n.ctx, log: n.log, self: n.ID(), publicKey: n.dir.PublicKey(), cfg: &n.cfg,
		identity: &n.identity, storeClusterID: n.dir.SetClusterID, gossip: n.gossip, meta: n.meta,
		call: n.net.Call, keyOf: n.members.keyOf, leader: n.members.leader, command: n.catalog.command,
		topology: n.topology.current, refreshTopology: n.topology.refresh, spawn: n.work.Go, wake: n.reconcileNow.Signal,
		openCatalog: func(bootstrap bool) error { return n.replicas.open(catalogGroup, 1, bootstrap) },
	}
}

func newAdmission(n *Node) *admission {
	return &admission{
		log: n.log, publicKey: n.dir.PublicKey(), distrustLoopback: n.cfg.RequireSecretOnLoopback, secret: n.identity.joinSecret,
		gossipMember: n.gossip.Member, view: n.members.view, nodeStatus: n.messenger.nodeStatus, level: n.topology.level,
		do: n.gateway.do, catalogView: n.catalog.view, group: n.replicas.group, setNode: n.SetNode,
		joining: make(chan struct{}, 1),
	}
}

func newReconciler(n *Node) *reconciler {
	return &reconciler{
		ctx: n.ctx, log: n.log, self: n.ID(), heartbeat: n.cfg.heartbeat(), wakeups: n.reconcileNow, fatal: n.cfg.OnFatal,
		refreshTopology: n.topology.refresh, recorded: n.topology.recorded, notifyWatchers: n.watchers.NotifyAndWait,
		members: &n.members, replicas: &n.replicas, leaderOf: n.router.presumedLeader, nextLeader: n.balancer.nextLeader,
		caughtUp: n.messenger.caughtUp, commandAndWait: n.catalog.commandAndWait,
		slow: make(slowPeers),
	}
}

func newAutoSplitter(n *Node) *autoSplitter {
	return &autoSplitter{
		ctx: n.ctx, log: n.log, state: n.stores.state.Shard, types: n.stores.shardTypes, replicas: n.replicas.all,
		recorded: n.topology.recorded, awaitTopology: n.topology.await,
		catalogView: n.catalog.view, commandAndWait: n.catalog.commandAndWait,
		diskOf: n.space.diskOf, nodeStatus: n.messenger.nodeStatus,
	}
}

func newDiskWatch(n *Node) diskWatch {
	return diskWatch{pending: n.stores.syncPending, handOver: n.beginHandOver, fatal: n.cfg.OnFatal, log: n.log}
}

func newReclaimer(n *Node) *reclaimer {
	return &reclaimer{
		ctx: n.ctx, log: n.log, replicas: n.replicas.all, compact: n.stores.reclaim,
		needed: func() bool { return n.space.needsReclaim(n.disk) },
	}
}

// budget returns one shard's share of the node's memory, in a cluster with the given number of shards.
func (n *Node) budget(shards int) fsm.Budget {
	return fsm.Budget{Memory: n.memory.machines / shards, Weights: n.cfg.MemoryWeights, MaxUnflushed: n.disk.maxUnflushedBytes() / shards}
}

// shardCommit is Raft's commit timeout for shards, which bounds how far a follower of an idle shard lags. It can be long because,
// unlike the catalog, shards are not read on followers.
const shardCommit = 2 * time.Second

// startGroup starts the Raft group of a replica whose log is open, and connects it to the rest of the node.
func (n *Node) startGroup(spec replicaSpec) (*shard.Group, error) {
	group := spec.group
	durability := spec.log.DeferSyncs()
	transport := n.net.Group(group, spec.id, durability)
	transport.ProposeNoop = func() {
		if g, ok := n.Group(group); ok {
			g.ProposeNoop()
		}
	}

	cfg := shard.Config{
		Group: group, ReplicaID: spec.id, Bootstrap: spec.bootstrap, SplitHooks: spec.children,
		State: n.stores.state.Shard(group), Sync: n.stores.state.Sync, Log: spec.log, Durability: durability,
		Timing: n.cfg.Timing, TrailingEntries: n.cfg.TrailingEntries, Level: n.topology.level,
		Logger: n.log, Tracer: n.cfg.Tracer, CPUTime: n.cfg.CPUTime, OnFatal: n.cfg.OnFatal,
		WriteGate: &n.writeGate, ReadGate: &n.readGate, Pacer: &n.pacer,

		// Peers.
		Transport: transport, DeliverLocal: transport.Inject, ConfirmTerm: n.confirmer.confirm, FetchState: n.messenger.fetchState,
		Attach: func(r *shard.Raft) { transport.Attach(r) },
		FetchStatus: func(ctx context.Context, replicaIDs []string) map[string]shard.Status {
			return n.messenger.replicaStatuses(ctx, group, replicaIDs)
		},

		// Clock and disk.
		Clock: n.cfg.Clock, ClockSkewed: n.clock.wrong, ConfirmedTime: n.clockMonitor.confirmedTime, DiskFull: n.space.full.Load,
		DiskStalled: n.diskStalled,
		SkipClock:   n.skipClock, QuorumDiskLow: func() bool { return n.space.lowSpace(group) },

		// Leadership.
		CanLead:     func(ctx context.Context, replicaID string) bool { return n.balancer.canLead(ctx, group, replicaID) },
		RankLeaders: func(replicaIDs []string) { n.balancer.preferLeaders(group, replicaIDs) },
		OnLeadershipChange: func(leading bool, term uint64) {
			if leading {
				n.gossip.AnnounceLeader(group, term)
			}
			n.reconcileNow.Signal()
		},
	}

	// The catalog gets no QuorumDiskFull check, because repairs, kill switches and audit records must work while disks are full.
	if group == catalogGroup {
		cfg.Registry = n.stores.catalogTypes
		cfg.OnApplied = func(fsm.Applied) { n.catalogChanged() }
	} else {
		cfg.Registry = n.stores.shardTypes.WithBudget(n.budget(spec.shardCount))
		cfg.QuorumDiskFull = func() bool { return n.space.noSpace(group) }
		cfg.Timing.Commit = cmp.Or(cfg.Timing.Commit, shardCommit)
	}

	if n.cfg.OnCommit != nil {
		cfg.OnCommit = func(entries []*raft.Log) { n.cfg.OnCommit(group, entries) }
	}

	g, err := shard.Open(cfg)
	if err != nil {
		return nil, err
	}

	// An existing catalog waits until Open has read the topology. Before that, nothing confirms the clock of its leader.
	if n.cfg.CampaignIfAlone && (group != catalogGroup || spec.bootstrap) {
		g.CampaignIfAlone()
	}
	return g, nil
}

// Types of the functions that several components depend on.
type (
	// topologyFunc is topologyCache.current or topologyCache.recorded. It returns nil until the node has a copy of the catalog.
	topologyFunc func() *catalog.Topology
	// groupFunc is replicaSet.group.
	groupFunc func(group uint32) (*shard.Group, bool)
	// leaderFunc is membership.leader.
	leaderFunc func(group uint32) (nodeID string, term uint64, ok bool)
	// callFunc is raftnet.Net.Call.
	callFunc func(ctx context.Context, nodeID, method string, request []byte) ([]byte, error)
	// doFunc is gateway.do.
	doFunc func(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error)
	// statusFunc is messenger.nodeStatus.
	statusFunc func(ctx context.Context, nodeID string, group uint32) (Status, error)
)
