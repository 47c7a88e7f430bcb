package shard

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// A log keeps Config.TrailingEntries however large they are, so the log database would write large entries to its tables,
// and compact them again and again. They are deleted while they are still in its memtable, as soon as no replica needs them.

const (
	// largeEntryBytes is the size from which an entry counts as large.
	largeEntryBytes = 64 << 10
	// dropEveryBytes is how many bytes of large entries are applied between two attempts to delete them.
	dropEveryBytes = 2 << 20
)

// countLarge asks dropLarge for an attempt when enough large entries were applied.
func (m *machine) countLarge(logs []*raft.Log) {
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
	case m.grown <- struct{}{}:
	default:
	}
}

// dropLarge truncates a log that grows by large entries, until the group closes.
func (g *Group) dropLarge() {
	for {
		select {
		case <-g.ctx.Done():
			return
		case <-g.machine.grown:
		}

		index, ok := g.appliedEverywhere()
		if !ok { // a replica that returns soon should need only entries, not the whole state
			continue
		}

		if err := g.TruncateLog(index); err != nil {
			g.log.Debug("could not delete large entries early", "error", err)
		}
	}
}

// appliedEverywhere returns the last entry that all replicas have applied. ok is false if one does not answer.
func (g *Group) appliedEverywhere() (index uint64, ok bool) {
	ctx, cancel := context.WithTimeout(g.ctx, askTimeout)
	defer cancel()

	others := g.others()
	statuses := g.cfg.Ask(ctx, others)
	index = g.Applied().Index
	for _, s := range statuses {
		index = min(index, s.Applied)
	}
	return index, len(statuses) == len(others)
}

// TruncateLog stores the state and deletes the entries before index, regardless of Config.TrailingEntries. It does
// nothing while another replica is receiving the state.
func (g *Group) TruncateLog(index uint64) error {
	if g.machine.sending.busy() || g.HasHalted() {
		return nil
	}

	g.neededFrom.Store(index)
	err := g.raft().Snapshot().Error()
	if err != nil && !errors.Is(err, raft.ErrNothingNewToSnapshot) && !errors.Is(err, raft.ErrRaftShutdown) {
		return fmt.Errorf("truncate the log of group %d: %w", g.cfg.Group, err)
	}
	return nil
}

// firstKept returns the oldest entry that a compaction must leave in a log that ends at last. Raft itself only counts from
// the end of the log, which moves while a snapshot is taken. So it is told to keep one entry, and this decides.
func (g *Group) firstKept(last uint64) uint64 {
	return max(last-min(last, g.cfg.TrailingEntries)+1, g.neededFrom.Load())
}
