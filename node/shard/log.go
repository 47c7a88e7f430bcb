package shard

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// The log must match the state: it either contains the last applied entry or begins right after it. After a snapshot is
// installed, the old log may no longer match. Such a log is deleted, because its entries may never have been committed.

// logMatch describes how the log relates to the state.
type logMatch int

const (
	logMatches   logMatch = iota
	logEndsEarly          // the log ends before the last applied entry
	logConflicts          // the log has an entry of another term at the applied index
)

func (g *Group) matchLog() (logMatch, error) {
	applied := g.machine.Applied()
	last, err := g.cfg.Log.LastIndex()
	switch {
	case err != nil:
		return 0, err
	case last == 0 || applied.Index == 0:
		return logMatches, nil
	case last < applied.Index:
		return logEndsEarly, nil
	}

	var entry raft.Log
	err = g.cfg.Log.GetLog(applied.Index, &entry)
	switch {
	case errors.Is(err, raft.ErrLogNotFound):
		return logMatches, nil
	case err != nil:
		return 0, err
	case entry.Term != applied.Term:
		return logConflicts, nil
	}

	return logMatches, nil
}

// checkLog runs at startup. It deletes a log that does not match the state, which happens after a crash right after a snapshot
// was installed. It returns an error if entries are missing between the state and the log, because they cannot be recovered.
func (g *Group) checkLog() error {
	if err := g.clearStaleLog(); err != nil {
		return err
	}

	last, err := g.cfg.Log.LastIndex()
	if err != nil {
		return fmt.Errorf("open group %d: %w", g.cfg.Group, err)
	}

	next := g.machine.Applied().Index + 1
	if last < next {
		return nil
	}

	err = g.cfg.Log.GetLog(next, new(raft.Log)) // also detects a gap in the log, on which the library would panic
	if errors.Is(err, raft.ErrLogNotFound) {
		return fmt.Errorf("group %d: the state ends at entry %d and the log at %d, but entry %d is missing: restore the data directory, or start this node with an empty one",
			g.cfg.Group, next-1, last, next)
	}

	if err != nil {
		return fmt.Errorf("open group %d: %w", g.cfg.Group, err)
	}
	return nil
}

// afterRestore is called after a snapshot was installed, while Raft waits for Restore. Raft then compacts the log only up to
// the snapshot, and keeps trailing entries. That is not enough in two cases:
//   - If the log ends before the snapshot, the old entries would remain, followed by a gap, and could be replicated later.
//   - If the log conflicts with the snapshot, Raft would keep rejecting new entries, and the leader would resend the same snapshot
//     forever (hashicorp/raft #697). The instance must be restarted without that log.
func (g *Group) afterRestore() error {
	h, err := g.matchLog()
	if err != nil {
		return err
	}

	switch h {
	case logEndsEarly:
		return g.clearStaleLog()
	case logConflicts:
		g.requestRestart("a received state replaced conflicting entries")
	}
	return nil
}

// clearStaleLog deletes the log if it does not match the state, after making the state durable. It repeats the check because
// new entries may have been stored, acknowledged and applied since the snapshot was installed. The log then matches again and
// must be kept.
func (g *Group) clearStaleLog() error {
	h, err := g.matchLog()
	if err != nil {
		return fmt.Errorf("read the log of group %d: %w", g.cfg.Group, err)
	}
	if h == logMatches {
		return nil
	}
	if err := errors.Join(g.machine.flush(), g.cfg.Sync()); err != nil {
		return fmt.Errorf("sync the state of group %d: %w", g.cfg.Group, err)
	}

	first, err1 := g.cfg.Log.FirstIndex()
	last, err2 := g.cfg.Log.LastIndex()
	if err := errors.Join(err1, err2); err != nil {
		return fmt.Errorf("clear the log of group %d: %w", g.cfg.Group, err)
	}

	g.log.Info("deleting a log that does not match the state", "first", first, "last", last)
	if err := g.cfg.Log.DeleteRange(first, last); err != nil {
		return fmt.Errorf("clear the log of group %d: %w", g.cfg.Group, err)
	}
	return nil
}

// guardedLog checks Raft's deletions. It stops the node if a leader tries to overwrite entries that this replica has applied.
// That can happen only if another node has lost entries that it had acknowledged. guardedLog also limits compactions, to keep the
// entries that other replicas may need.
type guardedLog struct {
	raft.LogStore
	g *Group
}

func (l guardedLog) DeleteRange(lowest, highest uint64) error {
	first, err := l.FirstIndex()
	if err != nil {
		return err
	}

	// A compaction begins at the first entry, so a deletion that begins later comes from a leader with conflicting entries.
	overwritesApplied := lowest > first && lowest <= l.g.Applied().Index
	if overwritesApplied {
		err := fmt.Errorf("group %d: %w, from entry %d on: the disk of another node was probably put back to an earlier state. "+
			"Keep this node's data directory, which may have the only copy of these writes, and see holdfast cluster recover --help",
			l.g.cfg.Group, ErrOverwritten, lowest)
		l.g.fatal(err)
		return err
	}

	last, err := l.LastIndex()
	if err != nil {
		return err
	}

	if isCompaction := lowest <= first && highest < last; isCompaction { // an overwrite always extends to the last entry
		highest = min(highest, l.g.firstKept(last)-1)
	}
	if highest < lowest {
		return nil
	}
	return l.LogStore.DeleteRange(lowest, highest)
}

// ErrOverwritten is wrapped in the error passed to Config.OnFatal when a leader tries to overwrite entries that this replica
// has applied.
var ErrOverwritten = errors.New("the leader lacks committed entries that this node has")
