package node

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/gossip"
)

const (
	// diskReserve is the free space that is kept for essential commands, compactions and log entries that leaders on other nodes
	// replicate to this one.
	// With less free space than that, the disk is considered nearly full until the free space is back at 1.25 times the reserve.
	diskReserve = 512 << 20
	// tightEvery is the polling interval instead of diskEvery when free space is near the reserve, which one second of writes could
	// use up.
	tightEvery = 100 * time.Millisecond
	// reclaimEvery is the minimum interval between attempts to free space. The logs keep the entries of the last interval.
	reclaimEvery = 3 * time.Second
)

// diskSize is the size of the file system in bytes. Small file systems get a smaller reserve and smaller buffers.
type diskSize uint64

func (d diskSize) reserve() uint64 { return min(diskReserve, uint64(d)/4) }

// logBytes is the size limit of one write-ahead log file. Each of the three databases keeps several.
func (d diskSize) logBytes() int { return int(min(max(d/256, 256<<10), 32<<20)) }

// maxUnflushedBytes limits the bytes of unflushed changes in all shards together, which must fit into the reserve.
func (d diskSize) maxUnflushedBytes() int { return int(d.reserve() / 4) }

// publicReserve returns the free space in bytes below which writes of public clients are rejected. Anyone can send such writes, so
// they are rejected first, which leaves clients with an API key a margin for bulk data. The margin is 5% of the disk, clamped to
// between 1 and 16 times the reserve.
func (d diskSize) publicReserve() uint64 {
	margin := min(max(uint64(d)/20, d.reserve()), 16*d.reserve())
	return 2*d.reserve() + margin
}

// measureDisk returns the size of the file system, or 1 TiB if that is unknown.
func measureDisk(usage func() (vfs.DiskUsage, error)) diskSize {
	u, err := usage()
	if err != nil || u.TotalBytes == 0 {
		return 1 << 40
	}
	return diskSize(u.TotalBytes)
}

// spaceMonitor tracks the free space of this node's disk and, through gossip, of its peers' disks, and decides which writes a shard
// must reject. As a disk fills it becomes tight, then low, then full; each threshold has hysteresis. Only the spaceWatch goroutine
// writes the atomic fields.
type spaceMonitor struct {
	log      *slog.Logger
	self     string // node ID
	usage    func() (vfs.DiskUsage, error)
	topology topologyFunc
	level    func() int // the cluster's feature level
	gossip   interface {
		Member(nodeID string) (gossip.Member, bool)
		AnyFull() bool
	}
	publish  func() error // updates this node's gossip metadata
	handOver func()       // must not block

	tight        atomic.Bool            // no space for the writes of public clients
	low          atomic.Bool            // no space for bulk data
	full         atomic.Bool            // space only for essential commands
	publicPaused atomic.Bool            // some shard needs a node with a tight disk for its quorum
	spare        atomic.Pointer[uint64] // see nodestatus.Report.DiskHeadroom
}

// watch returns the loop that keeps the monitor up to date.
func (sm *spaceMonitor) watch() spaceWatch {
	onUsage := func(u vfs.DiskUsage) {
		sm.updateLow(u)
		sm.updateTight(u)
	}
	return spaceWatch{usage: sm.measure, onUsage: onUsage, full: &sm.full, log: sm.log, handOver: sm.handOver, announce: sm.announce}
}

// measure returns the disk usage. It caches the spare space, so that a status request never waits for the disk.
func (sm *spaceMonitor) measure() (vfs.DiskUsage, error) {
	u, err := sm.usage()
	if err == nil && u.TotalBytes > 0 {
		sm.spare.Store(new(u.AvailBytes - min(u.AvailBytes, diskSize(u.TotalBytes).reserve())))
	}
	return u, err
}

func (sm *spaceMonitor) announce() {
	if err := sm.publish(); err != nil {
		sm.log.Info("could not announce whether this disk has free space, other nodes may learn it late", "error", err)
	}
}

// updateLow decides whether the disk has space for bulk data, which must leave twice the reserve free.
func (sm *spaceMonitor) updateLow(u vfs.DiskUsage) {
	reserve := diskSize(u.TotalBytes).reserve()
	needed := 2 * reserve
	if sm.low.Load() {
		needed += reserve / 4
	}

	low := u.AvailBytes < needed && sm.level() >= fsm.FairShareLevel
	if sm.low.Swap(low) == low {
		return
	}
	if low {
		sm.log.Warn("the disk is low on space: tasks, links and other bulk data may be rejected", "free_bytes", u.AvailBytes)
	}

	sm.announce()
}

// updateTight decides whether this disk, and the cluster as a whole, have space for the writes of public clients.
func (sm *spaceMonitor) updateTight(u vfs.DiskUsage) {
	size := diskSize(u.TotalBytes)
	needed := size.publicReserve()
	if sm.tight.Load() {
		needed += size.reserve() / 8
	}

	// Nodes below fsm.IsolationLevel would reject the signature of gossip metadata that has DiskTight set.
	tight := u.AvailBytes < needed && sm.level() >= fsm.IsolationLevel
	if sm.tight.Swap(tight) != tight {
		if tight {
			sm.log.Warn("the disk is filling up: writes without an API key may be rejected; delete data or add disk space",
				"free_bytes", u.AvailBytes, "needed_bytes", needed)
		}
		sm.announce()
	}

	sm.publicPaused.Store(sm.anyShardIsTight())
}

// anyShardIsTight reports whether the quorum of any shard depends on a disk without space for public writes.
func (sm *spaceMonitor) anyShardIsTight() bool {
	t := sm.topology()
	if t == nil {
		return false
	}

	diskOf := func(nodeID string) (alive, tight bool) {
		if nodeID == sm.self {
			return true, sm.tight.Load()
		}
		m, _ := sm.gossip.Member(nodeID)
		return m.Alive, m.Meta.DiskTight
	}
	return slices.ContainsFunc(t.Shards, func(s catalog.Shard) bool { return lacksSpace(s.Replicas, diskOf) })
}

// noSpace reports whether a shard accepts only essential commands, as far as this node knows.
func (sm *spaceMonitor) noSpace(group uint32) bool {
	return (sm.full.Load() || sm.gossip.AnyFull()) && lacksSpace(replicasOf(sm.topology(), group), sm.diskOf)
}

// lowSpace reports whether a shard rejects bulk data, as far as this node knows.
func (sm *spaceMonitor) lowSpace(group uint32) bool {
	if !sm.low.Load() && !sm.gossip.AnyFull() {
		return false
	}

	return lacksSpace(replicasOf(sm.topology(), group), func(nodeID string) (alive, low bool) {
		if nodeID == sm.self {
			return true, sm.low.Load()
		}
		m, _ := sm.gossip.Member(nodeID)
		return m.Alive, m.Meta.DiskLow
	})
}

// diskOf reports whether a node is alive and whether its disk is nearly full.
func (sm *spaceMonitor) diskOf(nodeID string) (alive, full bool) {
	if nodeID == sm.self {
		return true, sm.full.Load()
	}
	m, _ := sm.gossip.Member(nodeID)
	return m.Alive, m.Meta.DiskFull
}

// needsReclaim reports whether this node's disk, of the given size, is short of space.
func (sm *spaceMonitor) needsReclaim(size diskSize) bool {
	u, err := sm.usage()
	nearReserve := err == nil && u.AvailBytes < 2*size.reserve()
	return sm.full.Load() || sm.low.Load() || sm.tight.Load() || nearReserve
}

// lacksSpace reports whether a live voter's disk is full and the live voters with free space are too few for a quorum. Full disks on a
// minority of the voters do not stop writes, just like any other minority failure.
func lacksSpace(replicas []catalog.Replica, diskOf func(nodeID string) (alive, full bool)) bool {
	voters := 0
	withSpace := 0
	anyFull := false
	for _, r := range replicas {
		if r.Role != catalog.Voter {
			continue
		}

		voters++
		switch alive, full := diskOf(r.Node); {
		case alive && full:
			anyFull = true
		case alive:
			withSpace++
		}
	}

	return anyFull && withSpace <= voters/2
}

// PublicWritesPaused reports whether the disks have too little space for new data from public clients. It applies to all shards at
// once, because the events or samples of one request are spread over them.
func (n *Node) PublicWritesPaused() bool { return n.space.publicPaused.Load() }

// AllEssential reports whether every call is essential, that is, accepted even while disks are nearly full; see fsm.Op.Essential.
func (n *Node) AllEssential(calls []fsm.Call) bool {
	return n.stores.shardTypes.AllEssential(&fsm.Frame{Calls: calls})
}

// spaceWatch polls the free space and reacts before the disk is full. It is separate from diskWatch because the poll can block on a
// stalled disk.
type spaceWatch struct {
	usage func() (vfs.DiskUsage, error) // returns an error if the file system does not know
	full  *atomic.Bool
	// onUsage is called with each measurement. It may be nil.
	onUsage  func(vfs.DiskUsage)
	handOver func() // must not block
	announce func() // tells the peers about a change
	log      *slog.Logger
}

func (w spaceWatch) run(ctx context.Context) {
	for period := w.check(); sleep.For(ctx, sleep.UntilTick(period)) == nil; {
		period = w.check()
	}
}

// check measures the free space once and returns the interval until the next check.
func (w spaceWatch) check() time.Duration {
	u, err := w.usage()
	if err != nil {
		return diskEvery
	}
	if w.onUsage != nil {
		w.onUsage(u)
	}

	reserve := diskSize(u.TotalBytes).reserve()
	switch full := w.full.Load(); {
	case !full && u.AvailBytes < reserve:
		w.log.Error("the disk is nearly full: new data may be rejected; delete data or add disk space",
			"free_bytes", u.AvailBytes, "needed_bytes", reserve+reserve/4)
		w.full.Store(true)
		w.handOver()
		w.announce()
	case full && u.AvailBytes >= reserve+reserve/4:
		w.log.Info("the disk has enough free space again", "free_bytes", u.AvailBytes)
		w.full.Store(false)
		w.announce()
	}

	if u.AvailBytes < 4*reserve {
		return tightEvery
	}
	return diskEvery
}

// reclaimer frees the space of deleted rows and old log entries while the disk is short of space. It must run whenever writes are
// rejected, because Pebble compacts on its own only when it receives new data.
type reclaimer struct {
	ctx      context.Context // the node's lifetime
	log      *slog.Logger
	needed   func() bool
	replicas func() map[uint32]*localReplica
	compact  func(context.Context) error
}

// run reclaims space periodically until the node stops.
func (r *reclaimer) run() {
	var before map[uint32]uint64 // applied indexes one pause ago; followers may still need later entries
	for pause := reclaimEvery; sleep.Jittered(r.ctx, pause) == nil; {
		begin := time.Now()
		if r.needed() {
			if err := r.reclaim(before); err != nil && r.ctx.Err() == nil {
				r.log.Warn("could not free disk space", "error", err)
			}
		}

		pause = min(max(reclaimEvery, time.Since(begin)), time.Minute)
		before = make(map[uint32]uint64)
		for _, m := range r.replicas() {
			before[m.ID()] = m.Applied().Index
		}
	}
}

// reclaim truncates each Raft log up to the index in before, and compacts the databases.
func (r *reclaimer) reclaim(before map[uint32]uint64) error {
	var errs []error
	for _, m := range r.replicas() {
		errs = append(errs, m.TruncateLog(before[m.ID()]))
	}

	errs = append(errs, r.compact(r.ctx))
	return errors.Join(errs...)
}
