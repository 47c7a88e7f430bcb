package shard

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// The log normally retains Config.TrailingEntries entries, whatever their size. For large entries that causes write
// amplification, because the log database flushes them to its tables and compacts them repeatedly. So large entries are
// deleted as soon as no replica needs them, ideally while they are still in the memtable.

const (
	// largeEntryBytes is the size from which an entry counts as large.
	largeEntryBytes = 64 << 10
	// dropEveryBytes is how many bytes of large entries are applied between two attempts to delete them.
	dropEveryBytes = 2 << 20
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
	select {
	case m.truncateCh <- struct{}{}:
	default:
	}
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

// firstKept returns the oldest index that a compaction must keep in a log that ends at last. Raft's own setting is a number of entries
// before the end of the log, and that end moves while a snapshot is taken. So Raft is configured to keep one entry, and guardedLog
// applies this limit instead.
func (g *Group) firstKept(last uint64) uint64 {
	return max(last-min(last, g.cfg.TrailingEntries)+1, g.neededFrom.Load())
}
