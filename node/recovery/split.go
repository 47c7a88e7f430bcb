package recovery

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// A split may have reached only some of the survivors. A recovery completes a split if a survivor's catalog records it
// as finished, or if any surviving replica has it in its log or state. All other splits are cancelled.

// Splits reconstructs the finished splits that produced a topology, by merging each child back into its parent.
func Splits(t *catalog.Topology) (splits []fsm.SplitSpec) {
	slots := make(map[uint32]fsm.SlotRange)
	for i := range t.Shards {
		slots[t.Shards[i].ID] = t.Shards[i].Slots()
	}

	for _, s := range slices.Backward(t.Shards) {
		if s.Parent != 0 {
			slots[s.Parent] = slots[s.Parent].With(slots[s.ID].Last)
			splits = append(splits, fsm.SplitSpec{Child: s.ID, Whole: slots[s.Parent], At: s.First})
		}
	}
	return splits
}

// planGroups fills p.Groups in order of group id: the catalog, the shards created at bootstrap, and all shards split off from them.
func (p *Plan) planGroups(newest *Report) error {
	initialShards := uint32(max(len(newest.Shards)-len(newest.Splits), 0))
	p.Groups = []Group{planGroup(0, p.reports)}
	for i := range initialShards {
		g := planGroup(newest.Shards[i], p.reports)
		g.slots.First, g.slots.Last = catalog.SplitSlots(i, initialShards)
		p.Groups = append(p.Groups, g)
	}

	splits := slices.Clone(newest.Splits)
	for _, r := range p.reports {
		for _, replica := range r.Replicas {
			splits = append(splits, replica.Splits...)
		}
	}

	slices.SortFunc(splits, func(a, b fsm.SplitSpec) int { return cmp.Compare(a.Child, b.Child) })
	for _, d := range slices.Compact(splits) {
		i := slices.IndexFunc(p.Groups, func(g Group) bool { return g.slots == d.Whole })
		if i < 0 {
			return fmt.Errorf("no survivor knows the splits that led to shard %d: restore a backup into a new cluster", d.Child)
		}

		parent, child := &p.Groups[i], planGroup(d.Child, p.reports)
		source, _ := p.Report(parent.Node)
		if child.Loss == LossAll && parent.Loss != LossAll && source.Replicas[parent.ID].LastChild < d.Child {
			// No replica of the child survived, but the parent has not applied the split yet and still has the child's
			// rows.
			child.Node = parent.Node
			child.LastIndex = parent.LastIndex
			child.LastTime = parent.LastTime
			child.Loss = LossRecent
		}

		child.gen = max(child.gen, parent.gen)
		child.term = max(child.term, parent.term)
		child.parent = parent.ID
		child.slots = fsm.SlotRange{First: d.At, Last: d.Whole.Last}
		parent.slots.Last, parent.splits = d.At-1, append(parent.splits, d)
		p.Groups = append(p.Groups, child)
	}

	return nil
}

// Store is the state of a replica.
type Store interface {
	fsm.Store
	fsm.Splitter
}

// parentStore wraps the store of a shard that applies a split during the recovery. It keeps the child shard's rows only if the
// plan puts the child on this node and the node has no replica of the child yet.
type parentStore struct {
	Store
	plan *Plan
	node string
}

func (s parentStore) Split(split kv.Split) error {
	own, _ := s.plan.Report(s.node)
	chosen := slices.ContainsFunc(s.plan.Groups, func(g Group) bool { return g.ID == split.Child && g.Node == s.node })
	split.Discard = !chosen || own.Replicas[split.Child].Index > 0
	return s.Store.Split(split)
}

// completeSplits applies the splits that a replica has missed.
func (g *Group) completeSplits(m *fsm.Machine) error {
	for _, d := range g.splits {
		if a := m.Applied(); a.LastSplit.Slots().Covers(d.Whole) {
			e := fsm.Entry{Kind: fsm.Split, Split: d}
			// Use the new term. If the recovery is retried, forEachUnapplied then sees that the old log no longer matches the state.
			if _, err := m.Apply([]fsm.LogEntry{{Index: a.Index + 1, Term: g.term, Data: e.Append(nil)}}); err != nil {
				return err
			}
		}
	}
	return nil
}
