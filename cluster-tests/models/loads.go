package models

import (
	"context"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// Loads are the workloads of one history. Each method calls the workloads that implement the corresponding interface.
type Loads []typedLoad

type typedLoad struct {
	Load
	dataType Type
}

// Start adds the workload that newLoad returns and prepares the cluster for it. It does nothing if newLoad is nil.
func (l *Loads) Start(ctx context.Context, proc *Process, t Type, newLoad func() Load) error {
	if newLoad == nil {
		return nil
	}

	load := newLoad()
	*l = append(*l, typedLoad{load, t})

	if p, ok := load.(Preparer); ok {
		if err := p.Prepare(ctx, proc); err != nil {
			return fmt.Errorf("prepare the cluster for %s: %w", t.Name, err)
		}
	}
	return nil
}

// MayFail reports whether any workload allows the operation to fail.
func (l Loads) MayFail(op *history.Op) bool {
	return slices.ContainsFunc(l, func(entry typedLoad) bool {
		allower, ok := entry.Load.(FailureAllower)
		return ok && allower.MayFail(op)
	})
}

// Overloaders returns the workloads that can overload a shard.
func (l Loads) Overloaders() (all []Overloader) {
	for _, entry := range l {
		if p, ok := entry.Load.(Overloader); ok {
			all = append(all, p)
		}
	}
	return all
}

// Finish implements Finisher.
func (l Loads) Finish(ctx context.Context, proc *Process) (result CheckResult) {
	for _, entry := range l {
		if f, ok := entry.Load.(Finisher); ok {
			result.Add(f.Finish(ctx, proc))
		}
	}
	return result
}

// Judge implements the Judge interface by combining the results of all workloads.
func (l Loads) Judge(ops []history.Op, at ShardTimes) (result CheckResult) {
	for _, entry := range l {
		if judge, ok := entry.Load.(Judge); ok {
			result.Add(judge.Judge(ops, at))
		}
	}
	return result
}

// CountUnexpectedUnverifiable implements UnverifiableCounter. If a workload is not an UnverifiableCounter, its model is
// expected to evaluate every query.
func (l Loads) CountUnexpectedUnverifiable(ops []history.Op, unverifiable []*history.Op) (n int) {
	for _, entry := range l {
		if e, ok := entry.Load.(UnverifiableCounter); ok {
			n += e.CountUnexpectedUnverifiable(ops, unverifiable)
			continue
		}

		for _, op := range unverifiable {
			if op.Input.DataType() == entry.dataType.Name {
				n++
			}
		}
	}
	return n
}

// Sequences returns the porcupine configuration of every workload that has one.
func (l Loads) Sequences() (all []LinearizabilitySpec) {
	for _, entry := range l {
		if s, ok := entry.Load.(Sequencer); ok {
			all = append(all, s.Sequences())
		}
	}
	return all
}

// Unchecked returns the names of the data types whose model was never compared with a response. checked holds the number of
// compared responses by type name.
func (l Loads) Unchecked(checked map[string]int) (names []string) {
	for _, entry := range l {
		if entry.dataType.Model != nil && checked[entry.dataType.Name] == 0 {
			names = append(names, entry.dataType.Name)
		}
	}
	return names
}
