package messagetest

import (
	"github.com/holdfastdb/holdfast/fsm"
)

// Halve applies a Split entry to each shard. The shards of c become the lower halves.
func (c Cluster) Halve() Cluster {
	halves := make(Cluster, 2*len(c))
	for i, s := range c {
		whole := fsm.Slots{First: uint16(c.first(i)), Last: uint16(c.first(i+1) - 1)}
		s.apply(fsm.Entry{Kind: fsm.Split, Division: fsm.Division{Child: 1, Whole: whole, At: uint16(halves.first(2*i + 1))}})
		s.machine = s.open(s.kept)
		child := New(s.t, s.typ)
		child.Now, child.kept, child.stored, child.machine = s.Now, s.kept.Child, s.stored.Child, child.open(s.kept.Child)
		halves[2*i], halves[2*i+1] = s, child
	}
	return halves
}
