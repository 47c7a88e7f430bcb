package raftnet

import "github.com/hashicorp/raft"

// Raft does not always send all missing entries to a replica at once. There are two cases: a request failed, or a
// request in a pipeline was full, because a pipeline sends only one request for each new entry. Raft sends the rest
// with the next new entry, or after the commit timeout, which is long for idle groups. If the group needs the replica
// for its majority, nothing is committed until then. So the transport leaves the pipeline, because Raft sends
// everything outside of pipelines, and requests a new entry.

// leavesRest reports whether a request in a pipeline is full although the log has more entries.
func (g *GroupTransport) leavesRest(q *raft.AppendEntriesRequest) bool {
	state := g.state()
	return state != nil && len(q.Entries) >= g.n.cfg.MaxAppendEntries && state.LastIndex() > q.Entries[len(q.Entries)-1].Index
}

// retry requests a new entry after a request of the given term has failed. It does nothing if the replica already has
// all entries: prev is the last one that it has.
func (g *GroupTransport) retry(term, prev uint64) {
	if g.NewEntry == nil || g.deposed(term) {
		return
	}
	if state := g.state(); state != nil && state.LastIndex() > prev {
		g.NewEntry()
	}
}
