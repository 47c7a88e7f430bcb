package raftlog

import "github.com/hashicorp/raft"

// cache holds the newest entries without gaps, because followers and the state machine read these next. Unlike
// raft.LogCache, it is limited in bytes and keeps its entries when the log is compacted.
type cache struct {
	limit, size int
	first       uint64 // index of entries[0]
	entries     []*raft.Log
}

func entrySize(l *raft.Log) int { return len(l.Data) + len(l.Extensions) + 96 }

func (c *cache) get(index uint64) *raft.Log {
	if i := index - c.first; index >= c.first && i < uint64(len(c.entries)) {
		return c.entries[i]
	}
	return nil
}

// add stores an entry and removes those after it. If there is a gap before the entry, it also removes all others. The
// cache keeps the entry's slices, which Raft never modifies.
func (c *cache) add(l *raft.Log) {
	switch next := c.first + uint64(len(c.entries)); {
	case len(c.entries) == 0 || l.Index > next:
		c.reset(l.Index)
	case l.Index < next:
		c.cut(l.Index)
		if len(c.entries) == 0 {
			c.reset(l.Index)
		}
	}

	entry := *l
	c.entries = append(c.entries, &entry)
	c.size += entrySize(l)
	for c.size > c.limit && len(c.entries) > 1 {
		c.size -= entrySize(c.entries[0])
		c.entries[0] = nil
		c.entries = c.entries[1:]
		c.first++
	}
}

func (c *cache) reset(first uint64) { c.first, c.size, c.entries = first, 0, nil }

// cut removes the entries from index on.
func (c *cache) cut(index uint64) {
	for len(c.entries) > 0 && c.first+uint64(len(c.entries))-1 >= index {
		last := len(c.entries) - 1
		c.size -= entrySize(c.entries[last])
		c.entries[last] = nil
		c.entries = c.entries[:last]
	}
}
