package sessions

import (
	"slices"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// span is a shard and its range of hash slots [first, end). A shard keeps its first slot when it splits.
type span struct{ shard, first, end uint32 }

// allSpans returns the spans of all shards in the order of their slots.
func allSpans(c *conn.Conn) []span { return span{shard: c.ShardAt(0), end: 1 << 16}.divide(c) }

// divide returns the part of s that its shard still owns, followed by the spans of the shards that have split off. Together
// they cover each slot of s exactly once, even if the cluster map is older than s or changes during the call.
func (s span) divide(c *conn.Conn) (parts []span) {
	for {
		shard := c.ShardAt(uint16(s.end - 1))
		slot, _, ok := c.SlotsOf(shard)
		first := uint32(slot)
		if !ok || first <= s.first || first >= s.end {
			parts = append(parts, s)
			slices.Reverse(parts)
			return parts
		}

		parts = append(parts, span{shard, first, s.end})
		s.end = first
	}
}
