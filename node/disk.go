package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// ErrDiskStalled means that a write to a Raft log is stalled. Node.Serving returns it, and Config.OnFatal gets it if the stall lasts too long.
var ErrDiskStalled = errors.New("the disk of the Raft log has not finished a write")

const (
	// diskStall is how long a synced write to a Raft log may take before this node gives up leadership: the replicas that it leads
	// stop sending Raft messages (see raftnet.Config.DiskStalled) and transfer leadership if they can.
	diskStall = 2 * time.Second
	// diskStallFatal is how long a synced write to a Raft log may take before the process exits. The disk may work again after a restart, and
	// in the meantime no peer waits for this node.
	diskStallFatal = 20 * time.Second
	// diskEvery is the interval between checks of the disk.
	diskEvery = time.Second
)

// diskStalled reports whether a synced write to a Raft log has been pending for longer than diskStall.
func (n *Node) diskStalled() bool { return n.stores.syncPending() > diskStall }

// diskWatch reacts to a stalled disk, which the Raft library does not do (hashicorp/raft #503).
type diskWatch struct {
	pending  func() time.Duration // age of the oldest unfinished write
	handOver func()               // must not block
	fatal    func(error)
	log      *slog.Logger
}

func (w diskWatch) run(ctx context.Context) {
	// stalled counts ticks, so it excludes time during which the process was suspended in the middle of a write.
	var stalled time.Duration
	for sleep.For(ctx, sleep.UntilTick(diskEvery)) == nil {
		pending := w.pending()
		switch {
		case pending > diskStallFatal && stalled >= diskStallFatal-diskStall:
			w.fatal(fmt.Errorf("%w for %v", ErrDiskStalled, pending))
			return
		case pending > diskStall && stalled == 0:
			w.log.Error("the disk has stalled: this node gives up leadership until the disk responds", "pending", pending)
			w.handOver()
		case pending <= diskStall && stalled > 0:
			w.log.Info("the disk responds again")
		}

		if pending > diskStall {
			stalled += diskEvery
		} else {
			stalled = 0
		}
	}
}

// watchDataDir stops the node if its data directory is deleted. It is separate from diskWatch because checkPresent can block on a
// stalled disk.
func watchDataDir(ctx context.Context, checkPresent func() error, fatal func(error)) {
	for sleep.For(ctx, sleep.UntilTick(diskEvery)) == nil {
		if err := checkPresent(); err != nil {
			fatal(err)
			return
		}
	}
}
