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
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

const (
	// diskReserve is the free space that is kept for essential commands, compactions and the entries of other leaders.
	// With less, the disk is nearly full until there is a quarter more.
	diskReserve = 512 << 20
	// tightEvery replaces diskEvery near the reserve, which a second of writes could use up.
	tightEvery = 100 * time.Millisecond
	// reclaimEvery is the shortest pause between attempts to free space. The logs keep the entries of one pause.
	reclaimEvery = 3 * time.Second
)

// diskSize is the size of the file system in bytes. Small ones get a smaller reserve and smaller buffers.
type diskSize uint64

func (d diskSize) reserve() uint64 { return min(diskReserve, uint64(d)/4) }

// logBytes limits a write-ahead log. Each of the three databases keeps several.
func (d diskSize) logBytes() int { return int(min(max(d/256, 256<<10), 32<<20)) }

// unstored limits the changes that all shards together have yet to write, because the reserve must have room for them.
func (d diskSize) unstored() int { return int(d.reserve() / 4) }

func (n *Node) measureDisk() diskSize {
	u, err := n.dir.Usage()
	if err != nil || u.TotalBytes == 0 {
		return 1 << 40
	}
	return diskSize(u.TotalBytes)
}

// measureSpace returns the usage of the disk. It stores the spare space, so that a status never waits for the disk.
func (n *Node) measureSpace() (vfs.DiskUsage, error) {
	u, err := n.dir.Usage()
	if err == nil && u.TotalBytes > 0 {
		n.spare.Store(new(u.AvailBytes - min(u.AvailBytes, diskSize(u.TotalBytes).reserve())))
	}
	return u, err
}

// spaceWatch reacts before the disk is full. It is separate from diskWatch, because asking for the free space may hang
// with the disk.
type spaceWatch struct {
	usage func() (vfs.DiskUsage, error) // returns an error if the file system does not know
	full  *atomic.Bool
	// onUsage is called with each measurement. It may be nil.
	onUsage  func(vfs.DiskUsage)
	handOver func() // must not block
	tell     func() // announces a change to the other nodes
	log      *slog.Logger
}

func (w spaceWatch) run(ctx context.Context) {
	for period := w.look(); sleep.For(ctx, sleep.UntilTick(period)) == nil; {
		period = w.look()
	}
}

// look checks the free space and returns the period of the following checks.
func (w spaceWatch) look() time.Duration {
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
		w.log.Error("the disk is nearly full: new data may be refused; delete data or add disk space", "free_bytes", u.AvailBytes, "needed_bytes", reserve+reserve/4)
		w.full.Store(true)
		w.handOver()
		w.tell()
	case full && u.AvailBytes >= reserve+reserve/4:
		w.log.Info("the disk has enough free space again", "free_bytes", u.AvailBytes)
		w.full.Store(false)
		w.tell()
	}

	if u.AvailBytes < 4*reserve {
		return tightEvery
	}
	return diskEvery
}

func (n *Node) spaceWatch() spaceWatch {
	onUsage := func(u vfs.DiskUsage) {
		n.noteLowSpace(u)
		n.notePublicSpace(u)
	}
	return spaceWatch{usage: n.measureSpace, onUsage: onUsage, full: &n.full, log: n.log, handOver: n.beginHandOver, tell: n.announceSpace}
}

func (n *Node) announceSpace() {
	if err := n.gossip.SetMeta(n.meta()); err != nil {
		n.log.Info("could not announce whether this disk has free space, other nodes may learn it late", "error", err)
	}
}

// noteLowSpace decides whether the disk has space for bulk data, which must leave twice the reserve.
func (n *Node) noteLowSpace(u vfs.DiskUsage) {
	reserve := diskSize(u.TotalBytes).reserve()
	needed := 2 * reserve
	if n.low.Load() {
		needed += reserve / 4
	}

	low := u.AvailBytes < needed && n.level.Load() >= fsm.SharesLevel
	if n.low.Swap(low) == low {
		return
	}
	if low {
		n.log.Warn("the disk is low on space: tasks, links and other bulk data may be refused", "free_bytes", u.AvailBytes)
	}

	n.announceSpace()
}

// publicReserve returns the free space in bytes that writes of public clients must leave. Anyone can send those, so they stop
// while clients with a key still have a margin for bulk data: a twentieth of the disk, but between 1 and 16 reserves.
func (d diskSize) publicReserve() uint64 {
	margin := min(max(uint64(d)/20, d.reserve()), 16*d.reserve())
	return 2*d.reserve() + margin
}

// notePublicSpace decides whether this disk, and with it the cluster, has space for the writes of public clients.
func (n *Node) notePublicSpace(u vfs.DiskUsage) {
	size := diskSize(u.TotalBytes)
	needed := size.publicReserve()
	if n.tight.Load() {
		needed += size.reserve() / 8
	}

	// Older nodes would reject the signature of an announcement with this flag.
	tight := u.AvailBytes < needed && n.level.Load() >= fsm.IsolationLevel
	if n.tight.Swap(tight) != tight {
		if tight {
			n.log.Warn("the disk is filling up: writes without an API key may be rejected; delete data or add disk space",
				"free_bytes", u.AvailBytes, "needed_bytes", needed)
		}
		n.announceSpace()
	}

	n.publicPaused.Store(n.anyShardIsTight())
}

// anyShardIsTight reports whether the majority of any shard depends on a disk without space for public writes.
func (n *Node) anyShardIsTight() bool {
	t := n.Topology()
	if t == nil {
		return false
	}

	diskOf := func(nodeID string) (alive, tight bool) {
		if nodeID == n.ID() {
			return true, n.tight.Load()
		}
		m, _ := n.gossip.Member(nodeID)
		return m.Alive, m.Meta.Tight
	}
	return slices.ContainsFunc(t.Shards, func(s catalog.Shard) bool { return lacksSpace(s.Replicas, diskOf) })
}

// PublicWritesPaused reports whether the disks have too little space for new data from public clients. It applies to all shards,
// because one request with events or samples is spread over them.
func (n *Node) PublicWritesPaused() bool { return n.publicPaused.Load() }

// Essential reports whether all calls are accepted while disks are nearly full; see fsm.Op.Essential.
func (n *Node) Essential(calls []fsm.Call) bool {
	return n.shardReg.Essential(&fsm.Frame{Calls: calls})
}

// noSpace reports whether a shard accepts only essential commands, as far as this node knows.
func (n *Node) noSpace(group uint32) bool {
	return (n.full.Load() || n.gossip.AnyFull()) && lacksSpace(n.replicasOf(group), n.diskOf)
}

// lowSpace reports whether a shard refuses bulk data, as far as this node knows.
func (n *Node) lowSpace(group uint32) bool {
	if !n.low.Load() && !n.gossip.AnyFull() {
		return false
	}

	return lacksSpace(n.replicasOf(group), func(nodeID string) (alive, low bool) {
		if nodeID == n.ID() {
			return true, n.low.Load()
		}
		m, _ := n.gossip.Member(nodeID)
		return m.Alive, m.Meta.Low
	})
}

func (n *Node) replicasOf(group uint32) []catalog.Replica {
	t := n.Topology()
	if t == nil {
		return nil
	}
	s, _ := shardOf(t, group)
	return s.Replicas
}

func (n *Node) diskOf(nodeID string) (alive, full bool) {
	if nodeID == n.ID() {
		return true, n.full.Load()
	}
	m, _ := n.gossip.Member(nodeID)
	return m.Alive, m.Meta.Full
}

// lacksSpace reports whether the majority of a shard depends on a nearly full disk. A full minority stops no writes,
// like any other failure of a minority.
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

// reclaimLoop frees the space of deleted rows and old log entries while the disk is low on space. It must run whenever
// writes are rejected, because Pebble by itself compacts only when it gets new data.
func (n *Node) reclaimLoop() {
	var before map[uint32]uint64 // applied indexes one pause ago; followers may still need later entries
	for pause := reclaimEvery; sleep.Jittered(n.ctx, pause) == nil; {
		begin := time.Now()
		if free, ok := n.DiskFree(); n.full.Load() || n.low.Load() || n.tight.Load() || (ok && free < 2*n.disk.reserve()) {
			if err := n.reclaim(before); err != nil && n.ctx.Err() == nil {
				n.log.Warn("could not free disk space", "error", err)
			}
		}

		pause = min(max(reclaimEvery, time.Since(begin)), time.Minute)
		before = make(map[uint32]uint64)
		for _, m := range n.members() {
			before[m.ID()] = m.Applied().Index
		}
	}
}

func (n *Node) reclaim(before map[uint32]uint64) error {
	var errs []error
	for _, m := range n.members() {
		errs = append(errs, m.TruncateLog(before[m.ID()]))
	}

	for _, logs := range []raftlog.Provider{n.logs, n.catLogs} {
		if store, ok := logs.(*raftlog.Store); ok { // BoltDB reuses its pages, but never shrinks
			errs = append(errs, store.Reclaim(n.ctx))
		}
	}

	errs = append(errs, n.state.Reclaim(n.ctx))
	return errors.Join(errs...)
}
