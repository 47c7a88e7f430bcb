package shard

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// The log normally retains Config.TrailingEntries entries, whatever their size. For large entries that causes write
// amplification, because the log database flushes them to its tables and compacts them repeatedly. So large entries are
// deleted as soon as no replica needs them, ideally while they are still in the memtable.

const (
	// largeEntryBytes is the size from which an entry counts as large.
	largeEntryBytes = 64 << 10
	// dropEveryBytes is how many bytes of large entries are applied between two attempts to delete them.
	dropEveryBytes = 2 << 20

	// catchUpWait is how long ForceTruncation waits for replicas that lag behind.
	catchUpWait = 10 * time.Second
	// truncationPoll is the pause between two checks of ForceTruncation.
	truncationPoll = 200 * time.Millisecond
)

// countLargeEntries wakes truncateLoop each time dropEveryBytes of large entries have been applied.
func (m *machine) countLargeEntries(logs []*raft.Log) {
	for _, l := range logs {
		if len(l.Data) >= largeEntryBytes {
			m.largeBytes += len(l.Data)
		}
	}

	if m.largeBytes < dropEveryBytes {
		return
	}

	m.largeBytes = 0
	m.truncateCh.Signal()
}

// truncateLoop compacts the log each time it is signaled on truncateCh, until the group closes.
func (g *Group) truncateLoop() {
	for {
		select {
		case <-g.ctx.Done():
			return
		case <-g.machine.truncateCh:
		}

		index, ok := g.appliedEverywhere()
		if !ok { // keep the log, so that a replica that returns soon needs no snapshot
			continue
		}

		if err := g.TruncateLog(index); err != nil {
			g.log.Debug("could not delete large entries early", "error", err)
		}
	}
}

// appliedEverywhere returns the last index that all replicas have applied. ok is false if any of them does not respond.
func (g *Group) appliedEverywhere() (index uint64, ok bool) {
	ctx, cancel := context.WithTimeout(g.ctx, statusTimeout)
	defer cancel()

	others := g.otherReplicas()
	statuses := g.cfg.FetchStatus(ctx, others)
	index = g.Applied().Index
	for _, s := range statuses {
		index = min(index, s.Applied)
	}
	return index, len(statuses) == len(others)
}

// TruncateLog makes the state durable and deletes the entries before index, regardless of Config.TrailingEntries. It does
// nothing while the replica is halted, or while the log is retained for the receiver of a snapshot.
func (g *Group) TruncateLog(index uint64) error {
	if g.machine.outgoing.needLog() || g.HasHalted() {
		return nil
	}

	g.neededFrom.Store(index)
	err := g.raft().Snapshot().Error()
	if err != nil && !errors.Is(err, raft.ErrNothingNewToSnapshot) && !errors.Is(err, raft.ErrRaftShutdown) {
		return fmt.Errorf("truncate the log of group %d: %w", g.cfg.Group, err)
	}
	return nil
}

// ForceTruncation is like TruncateLog, but waits until the entries before index are really deleted or ctx is done. index must be
// committed. A replica that is down or far behind then catches up from a snapshot.
func (g *Group) ForceTruncation(ctx context.Context, index uint64) error {
	if g.HasHalted() {
		return errHalted
	}
	if err := g.WaitApplied(ctx, index); err != nil {
		return err
	}

	// Spare the replicas that respond a snapshot.
	for deadline := time.Now().Add(catchUpWait); time.Now().Before(deadline); {
		if applied, _ := g.appliedEverywhere(); applied >= index {
			break
		}
		if err := sleep.For(ctx, truncationPoll); err != nil {
			return err
		}
	}

	// The log is retained for a while after a snapshot was sent, and during a membership change.
	for {
		truncateErr := g.TruncateLog(index)
		first, err := g.cfg.Log.FirstIndex()
		if err != nil {
			return err
		}
		if first == 0 || first >= index {
			return nil
		}

		if err := sleep.For(ctx, truncationPoll); err != nil {
			return errors.Join(errors.New("the log is still needed, probably by a replica that is receiving a snapshot"), truncateErr)
		}
	}
}

// firstKept returns the oldest index that a compaction must keep in a log that ends at last. Raft's own setting is a number of entries
// before the end of the log, and that end moves while a snapshot is taken. So Raft is configured to keep one entry, and guardedLog
// applies this limit instead.
func (g *Group) firstKept(last uint64) uint64 {
	return max(last-min(last, g.cfg.TrailingEntries)+1, g.neededFrom.Load())
}
