package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// keyReplica is the key in the stable store of a Raft log that has the ID of the replica that owns the log.
const keyReplica = "Replica"

// stores holds a node's databases and the data types stored in them. The fields are set once, when the storage is opened.
type stores struct {
	state        *storage.Engine // the state machines of all groups
	shardLogs    raftlog.Provider
	catalogLog   raftlog.Provider
	shardTypes   *fsm.Registry
	catalogTypes *fsm.Registry
}

// openLog opens the Raft log of a group.
func (s *stores) openLog(group uint32) (raftlog.Log, error) {
	if group == catalogGroup {
		return s.catalogLog.Open(group)
	}
	return s.shardLogs.Open(group)
}

// syncPending returns the age of the oldest unfinished write to a Raft log.
func (s *stores) syncPending() time.Duration {
	return max(s.shardLogs.SyncPending(), s.catalogLog.SyncPending())
}

// destroy deletes a replica's data. The log is deleted last, because it records which replica owns the data, and that must survive a
// crash between the two deletions.
func (s *stores) destroy(group uint32, log raftlog.Log) error {
	if err := s.state.Shard(group).Destroy(); err != nil {
		return fmt.Errorf("remove the state of shard %d: %w", group, err)
	}
	if err := log.Destroy(); err != nil {
		return fmt.Errorf("remove the log of shard %d: %w", group, err)
	}
	return nil
}

// reclaim compacts the databases to free the space of deleted rows and log entries.
func (s *stores) reclaim(ctx context.Context) error {
	var errs []error
	for _, logs := range []raftlog.Provider{s.shardLogs, s.catalogLog} {
		if store, ok := logs.(*raftlog.Store); ok { // BoltDB reuses its pages, but never shrinks
			errs = append(errs, store.Reclaim(ctx))
		}
	}

	errs = append(errs, s.state.Reclaim(ctx))
	return errors.Join(errs...)
}

// close closes the databases that are open.
func (s *stores) close() error {
	var errs []error
	if s.shardLogs != nil {
		errs = append(errs, s.shardLogs.Close())
	}
	if s.catalogLog != nil {
		errs = append(errs, s.catalogLog.Close())
	}
	if s.state != nil {
		errs = append(errs, s.state.Close())
	}
	return errors.Join(errs...)
}

// checkLog returns an error if a group has state but its Raft log was lost. A log that was ever written contains at least a term.
func checkLog(group uint32, log raftlog.Log, state *storage.Shard) error {
	view := state.View()
	applied, err := fsm.ReadApplied(view)
	_ = view.Close()
	if err != nil {
		return fmt.Errorf("group %d: %w", group, err)
	}

	term, err := log.GetUint64([]byte(raftlog.KeyCurrentTerm))
	if err != nil {
		return fmt.Errorf("read the term of group %d: %w", group, err)
	}

	// A child that was just split off has state but no log yet. It starts in the term of the split entry.
	justSplitOff := applied.LastSplit.Upper && applied.Index == applied.LastSplit.Index
	if justSplitOff && term < applied.Term {
		return log.SetUint64([]byte(raftlog.KeyCurrentTerm), applied.Term)
	}

	if term == 0 && applied.Index > 0 {
		return fmt.Errorf("the Raft log of group %d is empty, but its state is at entry %d: %s", group, applied.Index, datadir.AdviceLost)
	}

	return nil
}
