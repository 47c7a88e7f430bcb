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

// tail calls f with the entries that continue a state. A log from before a received snapshot may have none.
func tail(ctx context.Context, log raft.LogStore, state fsm.Applied, f func(*raft.Log) error) error {
	for index := max(state.Index, 1); ctx.Err() == nil; index++ {
		var l raft.Log
		err := log.GetLog(index, &l)
		missing := errors.Is(err, raft.ErrLogNotFound)
		switch {
		case err != nil && !missing:
			return err
		case index == state.Index:
			if !missing && l.Term != state.Term {
				return nil
			}
		case missing:
			return nil
		default:
			if err := f(&l); err != nil {
				return fmt.Errorf("entry %d: %w", index, err)
			}
		}
	}
	return ctx.Err()
}

// Describe reads a stopped replica. It does not set Gen.
func Describe(ctx context.Context, state fsm.Store, log raft.LogStore) (Replica, error) {
	view := state.View()
	defer view.Close()
	applied, err := fsm.ReadApplied(view)
	if err != nil {
		return Replica{}, err
	}
	r, configuration := Replica{Index: applied.Index, Term: applied.Term, Time: applied.Time}, applied.Configuration
	if h := applied.Half; h.Index != 0 {
		r.Splits, r.LastChild = []fsm.Division{h.Division}, h.Child
	}
	err = tail(ctx, log, applied, func(l *raft.Log) error {
		r.Index, r.Term = l.Index, l.Term
		if l.Type == raft.LogConfiguration {
			configuration = l.Data
		}
		if l.Type != raft.LogCommand {
			return nil
		}
		e, err := fsm.DecodeEntry(l.Data)
		r.Time = max(r.Time, e.Time)
		if e.Kind == fsm.Split {
			r.Splits = append(r.Splits, e.Division)
		}
		return err
	})
	if len(configuration) > 0 {
		for _, s := range raft.DecodeConfiguration(configuration).Servers {
			if s.Suffrage == raft.Voter {
				r.Voters = append(r.Voters, string(s.ID))
			}
		}
	}
	return r, err
}

// Rewrite applies a replica's whole log, because any entry may have been acknowledged, and makes the replica the only
// voter. It can be repeated. The caller must then sync the state, empty the log and store the returned term.
func (p *Plan) Rewrite(ctx context.Context, g *Group, types *fsm.Registry, state Store, log raft.LogStore) (term uint64, err error) {
	m, err := fsm.Open(types, parentStore{state, p, g.Node})
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, m.Close()) }()
	err = tail(ctx, log, m.Applied(), func(l *raft.Log) (err error) {
		if l.Type == raft.LogCommand {
			_, err = m.Apply([]fsm.LogEntry{{Index: l.Index, Term: l.Term, Data: l.Data}})
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	if err := g.completeSplits(m); err != nil {
		return 0, err
	}
	first := fsm.Entry{Kind: fsm.Nudge}
	if g.ID == 0 {
		first = fsm.Entry{Kind: fsm.Commands, Level: fsm.Level, Frames: []fsm.Frame{{Calls: []fsm.Call{p.catalogCall()}}}}
	}
	id := g.ReplicaID()
	alone := raft.Configuration{Servers: []raft.Server{{Suffrage: raft.Voter, ID: raft.ServerID(id), Address: raft.ServerAddress(id)}}}
	index := max(clusterid.Parse(p.Cluster).Recoveries, g.LastIndex/fsm.RecoveryStride+1) * fsm.RecoveryStride
	_, err = m.Apply([]fsm.LogEntry{ // skipped in a repetition
		{Index: index, Term: g.term, Data: first.Append(nil)},
		{Index: index + 1, Term: g.term, Configuration: raft.EncodeConfiguration(alone)},
	})
	if err != nil {
		return 0, err
	}
	return g.term, m.Flush()
}

func (p *Plan) catalogCall() fsm.Call {
	q := catalog.Recover{ClusterID: p.Cluster}
	for _, r := range p.reports {
		q.Survivors = append(q.Survivors, r.Node)
	}
	for _, g := range p.Groups[1:] {
		q.Shards = append(q.Shards, catalog.Shard{
			ID: g.ID, Parent: g.parent, First: g.slots.First, Last: g.slots.Last, Gens: g.gen,
			Replicas: []catalog.Replica{{Node: g.Node, Gen: g.gen, Role: catalog.Voter}},
		})
	}
	return catalog.Call(catalog.OpRecover, q)
}
