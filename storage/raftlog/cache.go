package raftlog

import "github.com/hashicorp/raft"

// cache holds a contiguous run of a Raft group's newest log entries, which replication and the state machine will read next.
// Unlike raft.LogCache, it is bounded in bytes and is not cleared when the log is compacted. It is guarded by group.mu.
type cache struct {
	limit, size int    // in bytes
	first       uint64 // index of entries[0]
	entries     []*raft.Log
}

// entryOverhead is the approximate size of a raft.Log without its data and extensions.
const entryOverhead = 96

func entrySize(l *raft.Log) int { return len(l.Data) + len(l.Extensions) + entryOverhead }

func (c *cache) get(index uint64) *raft.Log {
	if i := index - c.first; index >= c.first && i < uint64(len(c.entries)) {
		return c.entries[i]
	}
	return nil
}

// add appends an entry, replacing any cached entries at or after its index. If the entry would leave a gap, the cache
// is cleared first. The cache retains the entry's slices, which Raft never modifies.
func (c *cache) add(l *raft.Log) {
	switch next := c.first + uint64(len(c.entries)); {
	case len(c.entries) == 0 || l.Index > next:
		c.reset(l.Index)
	case l.Index < next:
		c.truncateFrom(l.Index)
		if len(c.entries) == 0 {
			c.reset(l.Index)
		}
	}

	entry := *l
	c.entries = append(c.entries, &entry)
	c.size += entrySize(l)

	// Evict the oldest entries, but always keep the new one.
	for c.size > c.limit && len(c.entries) > 1 {
		c.size -= entrySize(c.entries[0])
		c.entries[0] = nil
		c.entries = c.entries[1:]
		c.first++
	}
}

func (c *cache) reset(first uint64) {
	c.first = first
	c.size = 0
	c.entries = nil
}

// truncateFrom removes the entries at and after index.
func (c *cache) truncateFrom(index uint64) {
	for len(c.entries) > 0 && c.first+uint64(len(c.entries))-1 >= index {
		last := len(c.entries) - 1
		c.size -= entrySize(c.entries[last])
		c.entries[last] = nil
		c.entries = c.entries[:last]
	}
}
