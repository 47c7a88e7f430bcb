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

// Start adds the load that newLoad returns and prepares the cluster for it. It does nothing if newLoad is nil.
func (l *Loads) Start(ctx context.Context, by *Process, t Type, newLoad func() Load) error {
	if newLoad == nil {
		return nil
	}

	load := newLoad()
	*l = append(*l, typedLoad{load, t})

	if p, ok := load.(Preparer); ok {
		if err := p.Prepare(ctx, by); err != nil {
			return fmt.Errorf("prepare the cluster for %s: %w", t.Name, err)
		}
	}
	return nil
}

// MayFail reports whether any workload allows the operation to fail.
func (l Loads) MayFail(op *history.Op) bool {
	return slices.ContainsFunc(l, func(one typedLoad) bool {
		r, ok := one.Load.(FailureAllower)
		return ok && r.MayFail(op)
	})
}

// Overloaders returns the loads that can overload a shard.
func (l Loads) Overloaders() (all []Overloader) {
	for _, one := range l {
		if p, ok := one.Load.(Overloader); ok {
			all = append(all, p)
		}
	}
	return all
}

// Finish implements Finisher.
func (l Loads) Finish(ctx context.Context, by *Process) (j Judged) {
	for _, one := range l {
		if f, ok := one.Load.(Finisher); ok {
			j.Add(f.Finish(ctx, by))
		}
	}
	return j
}

// Judge implements the interface Judge.
func (l Loads) Judge(ops []history.Op, at ShardTimes) (j Judged) {
	for _, one := range l {
		if judge, ok := one.Load.(Judge); ok {
			j.Add(judge.Judge(ops, at))
		}
	}
	return j
}

// Unclear implements Excuser. If a workload is not an Excuser, its model is expected to evaluate every query.
func (l Loads) Unclear(ops []history.Op, unclear []*history.Op) (n int) {
	for _, one := range l {
		if e, ok := one.Load.(Excuser); ok {
			n += e.Unclear(ops, unclear)
			continue
		}

		for _, op := range unclear {
			if op.Input.DataType() == one.dataType.Name {
				n++
			}
		}
	}
	return n
}

// Sequences returns the sequences of all loads.
func (l Loads) Sequences() (all []Sequences) {
	for _, one := range l {
		if s, ok := one.Load.(Sequencer); ok {
			all = append(all, s.Sequences())
		}
	}
	return all
}

// Unchecked returns the types that have a model but for which no response was compared with it. checked counts the
// compared responses by type.
func (l Loads) Unchecked(checked map[string]int) (names []string) {
	for _, one := range l {
		if one.dataType.Model != nil && checked[one.dataType.Name] == 0 {
			names = append(names, one.dataType.Name)
		}
	}
	return names
}
