package shards

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// HomeSlot returns the slot in which a link is stored: that of its original code, even after a rename.
func HomeSlot(l *pb.Link) uint16 { return routing.Slot(links.RefOf(l).FirstCode) }

// Overlap reports whether two ranges share a slot.
func Overlap(a, b fsm.SlotRange) bool { return a.First <= b.Last && b.First <= a.Last }

// initialShard returns the shard from which the given one descends through splits, or the shard itself if it has no parent.
func initialShard(t *catalog.Topology, shard uint32) uint32 {
	for t != nil {
		s, ok := t.Shard(shard)
		if !ok || s.Parent == 0 {
			break
		}
		shard = s.Parent
	}
	return shard
}

// InitialRange returns the slot range of the initial shard that contained slot. Splits do not change the result.
func InitialRange(t *catalog.Topology, slot uint16) fsm.SlotRange {
	all := fsm.OneSlot(slot)
	if owner, err := serve.ShardIn(t, slot); err == nil {
		ancestor := initialShard(t, owner.ID)
		for _, s := range t.Shards {
			if initialShard(t, s.ID) == ancestor {
				all = all.With(s.First).With(s.Last)
			}
		}
	}
	return all
}
