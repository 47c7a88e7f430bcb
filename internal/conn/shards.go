package conn

import (
	"maps"
	"math"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// mergeShards combines the shard lists that several nodes of one cluster reported, and sorts the result by hash slot. Nodes learn of
// splits in different orders, but a shard is never removed and always keeps its first slot. The union of the first slots therefore
// reflects every known split.
func mergeShards(all []*pb.ShardInfo) (merged []*pb.ShardInfo) {
	ids := make(map[uint32]uint32) // by first slot
	for _, s := range all {
		ids[s.FirstSlot] = s.Shard
	}

	for i, first := range slices.Sorted(maps.Keys(ids)) {
		if i > 0 {
			merged[i-1].LastSlot = first - 1
		}
		merged = append(merged, &pb.ShardInfo{Shard: ids[first], FirstSlot: first, LastSlot: math.MaxUint16})
	}
	return merged
}

// SlotsOf returns the first and the last slot of a shard. The last one decreases when the shard splits.
func (c *Conn) SlotsOf(shard uint32) (first, last uint16, ok bool) {
	return c.routes.Load().slotsOf(shard)
}

func (r *routes) slotsOf(shard uint32) (first, last uint16, ok bool) {
	for _, s := range r.shards {
		if s.Shard == shard {
			return uint16(s.FirstSlot), uint16(s.LastSlot), true
		}
	}
	return 0, 0, false
}

// noteShardCount requests a refresh if a node reports more shards than the client knows, which means that a shard has split. Until
// the refresh, nodes forward the operations that were sent to the wrong shard.
func (c *Conn) noteShardCount(n uint32) {
	if int(n) > len(c.routes.Load().shards) {
		c.refreshSoon()
	}
}
