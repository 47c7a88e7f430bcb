package recovery

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

// forEachUnapplied calls f, in order, with the log entries that follow the applied state.
func forEachUnapplied(ctx context.Context, log raft.LogStore, state fsm.Applied, f func(*raft.Log) error) error {
	last, found, err := entryAt(log, state.Index)
	if err != nil {
		return err
	}

	// A log that predates an installed snapshot can have a different entry at the applied index. The entries after it then
	// belong to a history that was overwritten.
	if found && last.Term != state.Term {
		return nil
	}

	for index := state.Index + 1; ctx.Err() == nil; index++ {
		entry, found, err := entryAt(log, index)
		if err != nil {
			return err
		}
		if !found {
			return nil
		}
		if err := f(entry); err != nil {
			return fmt.Errorf("entry %d: %w", index, err)
		}
	}

	return ctx.Err()
}

func entryAt(log raft.LogStore, index uint64) (_ *raft.Log, found bool, _ error) {
	if index == 0 { // the index of an empty state; logs begin at 1
		return nil, false, nil
	}

	var entry raft.Log
	err := log.GetLog(index, &entry)
	if errors.Is(err, raft.ErrLogNotFound) {
		return nil, false, nil
	}
	return &entry, err == nil, err
}

// Describe reads a stopped replica as it would be after its whole log was applied. It does not set Gen.
func Describe(ctx context.Context, state fsm.Store, log raft.LogStore) (Replica, error) {
	view := state.View()
	defer view.Close()

	applied, err := fsm.ReadApplied(view)
	if err != nil {
		return Replica{}, err
	}

	replica := Replica{Index: applied.Index, Term: applied.Term, Time: applied.Time}
	if lastSplit := applied.LastSplit; lastSplit.Index != 0 { // the state stores only its most recent split
		replica.Splits = []fsm.SplitSpec{lastSplit.SplitSpec}
		replica.LastChild = lastSplit.Child
	}

	configuration := applied.Configuration
	err = forEachUnapplied(ctx, log, applied, func(entry *raft.Log) error {
		replica.Index = entry.Index
		replica.Term = entry.Term

		switch entry.Type {
		case raft.LogConfiguration: // in Raft, the newest configuration takes effect, committed or not
			configuration = entry.Data
		case raft.LogCommand:
			return replica.addCommand(entry.Data)
		}
		return nil
	})
	if err != nil {
		return Replica{}, err
	}

	replica.Voters = votersOf(configuration)
	return replica, nil
}

// addCommand updates r with a log entry that has not been applied yet: it advances Time, and appends to Splits if the
// entry is a split.
func (r *Replica) addCommand(data []byte) error {
	entry, err := fsm.DecodeEntry(data)
	if err != nil {
		return err
	}

	r.Time = max(r.Time, entry.Time)
	if entry.Kind == fsm.Split {
		r.Splits = append(r.Splits, entry.Split)
	}
	return nil
}

// votersOf returns the ids of the voters in an encoded Raft configuration.
func votersOf(configuration []byte) (voters []string) {
	if len(configuration) == 0 { // a replica that has received nothing yet; the library would panic
		return nil
	}

	for _, server := range raft.DecodeConfiguration(configuration).Servers {
		if server.Suffrage == raft.Voter {
			voters = append(voters, string(server.ID))
		}
	}
	return voters
}

// Rewrite applies a replica's whole log, because any entry may have been acknowledged, and makes the replica the only
// voter. It is idempotent. The caller must then sync the state, empty the log and store the returned term.
//
// A command that cannot be applied makes Rewrite fail, unless SkipFailing is set or the group has no other surviving voter.
// In those cases the command is skipped and added to Plan.Skipped.
func (p *Plan) Rewrite(ctx context.Context, g *Group, types *fsm.Registry, state Store, log raft.LogStore) (term uint64, err error) {
	m, err := fsm.Open(types, parentStore{state, p, g.Node})
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, m.Close()) }()

	faults, err := applyTail(ctx, m, log, p.SkipFailing || g.Surviving <= 1)
	if err != nil {
		return 0, err
	}

	for _, f := range faults {
		p.Skipped = append(p.Skipped, fmt.Sprintf("shard %d, entry %d: %s: %s", g.ID, f.Index, f.Command, f.Reason))
	}

	if err := g.completeSplits(m); err != nil {
		return 0, err
	}

	// If Rewrite is being retried, the state may already include these two entries, and the state machine then skips them.
	if _, err := m.Apply(p.firstEntries(g)); err != nil {
		return 0, err
	}
	return g.term, m.Flush()
}

// applyTail applies the commands in the log that m has not applied yet. It returns the faults that it had to skip.
func applyTail(ctx context.Context, m *fsm.Machine, log raft.LogStore, maySkip bool) (faults []*fsm.Fault, _ error) {
	eachCommand := func(f func(fsm.LogEntry) error) error {
		return forEachUnapplied(ctx, log, m.Applied(), func(entry *raft.Log) error {
			if entry.Type != raft.LogCommand { // Rewrite replaces the old configurations
				return nil
			}
			return f(fsm.LogEntry{Index: entry.Index, Term: entry.Term, Data: entry.Data})
		})
	}

	// First pass: register the Skip entries, which come later in the log than the commands that they skip.
	err := eachCommand(func(e fsm.LogEntry) error {
		if position, ok := fsm.SkippedPosition(e); ok {
			m.Skip(position)
		}
		return nil
	})

	// Second pass: apply the commands. After a fault, skip the failing command, reload the state and continue.
	for err == nil {
		err = eachCommand(func(e fsm.LogEntry) error {
			_, err := m.Apply([]fsm.LogEntry{e})
			return err
		})

		fault, ok := errors.AsType[*fsm.Fault](err)
		if !ok {
			break
		}

		if !maySkip {
			return nil, fmt.Errorf("%w: the command may have been acknowledged, and another survivor may have an intact copy: "+
				"restore the data directories from your copies and recover without this node, or rerun this command with --skip-failing", err)
		}

		faults = append(faults, fault)
		m.Skip(fault.LogPosition)
		err = m.Reload()
	}

	return faults, err
}

// firstEntries returns a group's first two log entries after the recovery. The first advances the applied index to firstIndex,
// and the second is the Raft configuration with a single voter.
func (p *Plan) firstEntries(g *Group) []fsm.LogEntry {
	first := fsm.Entry{Kind: fsm.NoopEntry}
	if g.ID == 0 { // the catalog also records the new cluster and where its shards are
		first = fsm.Entry{Kind: fsm.Commands, Level: fsm.Level, Frames: []fsm.Frame{{Calls: []fsm.Call{p.catalogCall()}}}}
	}

	id := g.ReplicaID()
	singleVoter := raft.Configuration{Servers: []raft.Server{{Suffrage: raft.Voter, ID: raft.ServerID(id), Address: raft.ServerAddress(id)}}}
	index := p.firstIndex(g)
	return []fsm.LogEntry{
		{Index: index, Term: g.term, Data: first.Append(nil)},
		{Index: index + 1, Term: g.term, Configuration: raft.EncodeConfiguration(singleVoter)},
	}
}

// firstIndex returns the index of a group's first log entry after the recovery.
//
// Lost replicas may have had entries beyond the survivor's last one, and clients may hold ids derived from those indexes.
// The index space is therefore divided into ranges (strides) of fsm.RecoveryStride indexes, more than a group can ever use. The
// group continues at the start of a stride that no replica can have reached.
func (p *Plan) firstIndex(g *Group) uint64 {
	// Usually, the cluster's nth recovery uses the nth stride. This works even if the survivor has missed an earlier recovery.
	byCluster := clusterid.Parse(p.Cluster).Recoveries

	// In any case the index must grow, or the machine would skip the entries.
	afterSurvivor := g.LastIndex/fsm.RecoveryStride + 1
	return max(byCluster, afterSurvivor) * fsm.RecoveryStride
}

// catalogCall returns the command that records the result of the recovery in the catalog.
func (p *Plan) catalogCall() fsm.Call {
	req := catalog.Recover{ClusterID: p.Cluster}
	for _, r := range p.reports {
		req.Survivors = append(req.Survivors, r.Node)
	}

	for _, g := range p.Groups[1:] { // the first group is the catalog itself
		req.Shards = append(req.Shards, catalog.Shard{
			ID: g.ID, Parent: g.parent, First: g.slots.First, Last: g.slots.Last, Gens: g.gen,
			Replicas: []catalog.Replica{{Node: g.Node, Gen: g.gen, Role: catalog.Voter}},
		})
	}
	return catalog.Call(catalog.OpRecover, req)
}
