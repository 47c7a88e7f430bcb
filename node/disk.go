package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// ErrDiskHangs means that the node must stop, because a write to the Raft log takes too long.
var ErrDiskHangs = errors.New("the disk of the Raft log has not finished a write")

const (
	// diskStall is how long a synced write to a Raft log may take before this node gives up leadership: its leaders
	// send nothing (see raftnet.Config.DiskStalled) and hand over if they can.
	diskStall = 2 * time.Second
	// diskGone is how long it may take before the process ends. After a restart the disk may work again, and until then
	// no other node waits for this one.
	diskGone  = 20 * time.Second
	diskEvery = time.Second
)

// diskWatch reacts to a disk that hangs. The Raft library does not (hashicorp/raft #503).
type diskWatch struct {
	pending  func() time.Duration // age of the oldest unfinished write
	handOver func()               // must not block
	fatal    func(error)
	log      *slog.Logger
}

func (w diskWatch) run(ctx context.Context) {
	// stalled counts ticks, so it leaves out the time for which the process was paused in the middle of a write.
	var stalled time.Duration
	for sleep.For(ctx, sleep.UntilTick(diskEvery)) == nil {
		pending := w.pending()
		switch {
		case pending > diskGone && stalled >= diskGone-diskStall:
			w.fatal(fmt.Errorf("%w for %v", ErrDiskHangs, pending))
			return
		case pending > diskStall && stalled == 0:
			w.log.Error("the disk hangs: this node gives up leadership until the disk answers", "pending", pending)
			w.handOver()
		case pending <= diskStall && stalled > 0:
			w.log.Info("the disk answers again")
		}

		if pending > diskStall {
			stalled += diskEvery
		} else {
			stalled = 0
		}
	}
}

// diskPending returns how long the oldest unfinished write to a Raft log has been running.
func (n *Node) diskPending() time.Duration { return max(n.logs.SyncPending(), n.catLogs.SyncPending()) }

func (n *Node) watchDisk() {
	diskWatch{pending: n.diskPending, fatal: n.cfg.OnFatal, log: n.log, handOver: n.beginHandOver}.run(n.ctx)
}

func (n *Node) beginHandOver() { n.work.Go(func() { n.HandOver(n.ctx) }) }

// synced is called after each synced write to a Raft log.
func (n *Node) synced(took time.Duration) {
	n.syncs.Observe(took)
	n.lineage.Written()
	if n.cfg.OnSync != nil {
		n.cfg.OnSync(took)
	}
}

// watchPresence stops the node if its data directory is deleted. It is separate from diskWatch, because it may hang with
// the disk.
func (n *Node) watchPresence() {
	for sleep.For(n.ctx, sleep.UntilTick(diskEvery)) == nil {
		if err := n.dir.CheckPresent(); err != nil {
			n.cfg.OnFatal(err)
			return
		}
	}
}
