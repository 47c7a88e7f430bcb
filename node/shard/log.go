package shard

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// The log must match the state: it contains the entry at which the state ends, or begins right after it. When a
// received state replaces the old one, the log may no longer match. Its entries may never have been committed, so it is
// deleted.

// history is the relation between the log and the state.
type history int

const (
	belongs  history = iota
	ends             // the log ends before the state
	conflict         // the log has another entry where the state ends
)

func (g *Group) history() (history, error) {
	applied := g.machine.Applied()
	last, err := g.cfg.Log.LastIndex()
	switch {
	case err != nil:
		return 0, err
	case last == 0 || applied.Index == 0:
		return belongs, nil
	case last < applied.Index:
		return ends, nil
	}

	var entry raft.Log
	err = g.cfg.Log.GetLog(applied.Index, &entry)
	switch {
	case errors.Is(err, raft.ErrLogNotFound):
		return belongs, nil
	case err != nil:
		return 0, err
	case entry.Term != applied.Term:
		return conflict, nil
	}

	return belongs, nil
}

// checkLog deletes a log that does not match the state, which happens if the process ended right after it had installed
// a received state. If entries are missing between the state and the log, it returns an error, because they are lost
// for good.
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

	err = g.cfg.Log.GetLog(next, new(raft.Log)) // this also finds a gap in the log, over which the library would panic
	if errors.Is(err, raft.ErrLogNotFound) {
		return fmt.Errorf("group %d: the state ends at entry %d and the log at %d, but entry %d is missing: restore the data directory, or start this node with an empty one",
			g.cfg.Group, next-1, last, next)
	}

	if err != nil {
		return fmt.Errorf("open group %d: %w", g.cfg.Group, err)
	}
	return nil
}

// restored is called after a received state was installed, while Raft waits for it. Raft truncates the log only up to
// the state, and also keeps as many trailing entries as configured. This is not enough in two cases:
//   - If the log ends before the state, the old entries would stay, followed by a gap, and could be sent to others later.
//   - If the log has another entry where the state ends, Raft would compare new entries with the old log and get the same
//     state again forever (hashicorp/raft #697). It needs a new instance without that log.
func (g *Group) restored() error {
	h, err := g.history()
	if err != nil {
		return err
	}

	switch h {
	case ends:
		return g.clearStaleLog()
	case conflict:
		g.askRestart("a received state replaced conflicting entries")
	}
	return nil
}

// clearStaleLog deletes the log if it does not match the state, after making the state durable. Between the install of
// a state and the restart of Raft, new entries may have been stored, acknowledged and applied. Then the log matches the
// state again and is kept.
func (g *Group) clearStaleLog() error {
	h, err := g.history()
	if err != nil {
		return fmt.Errorf("read the log of group %d: %w", g.cfg.Group, err)
	}
	if h == belongs {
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

// guardedLog stops the node if a leader replaces entries that this replica has applied. That is only possible if another
// node has lost entries that it had acknowledged. It also keeps the entries that other replicas may need.
type guardedLog struct {
	raft.LogStore
	g *Group
}

func (l guardedLog) DeleteRange(lowest, highest uint64) error {
	first, err := l.FirstIndex()
	if err != nil {
		return err
	}

	if applied := l.g.Applied().Index; lowest > first && lowest <= applied { // a compaction begins at the first entry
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

	if isCompaction := lowest <= first && highest < last; isCompaction { // a leader's replacement ends at the last entry
		highest = min(highest, l.g.firstKept(last)-1)
	}
	if highest < lowest {
		return nil
	}
	return l.LogStore.DeleteRange(lowest, highest)
}

// ErrOverwritten is wrapped by the reason why a node stops whose applied entries a leader wants to replace.
var ErrOverwritten = errors.New("the leader lacks committed entries that this node has")
