package raftnet

import "github.com/hashicorp/raft"

// The Raft library can leave a follower behind in two cases: after a failed request, and after a pipelined request that
// was capped at MaxAppendEntries (a pipeline sends only one request each time new entries are appended). The unsent
// log entries then wait for the next write or for the commit timeout, which is long in idle groups. If the group needs that
// follower for its quorum, nothing commits in the meantime.
//
// The transport works around this in two steps. It closes the pipeline, because non-pipelined replication continues until
// the follower has caught up, and it proposes a no-op entry to trigger replication.

// hasBacklog reports whether req is full (MaxAppendEntries) and the leader's log has further entries to send.
func (g *GroupTransport) hasBacklog(req *raft.AppendEntriesRequest) bool {
	state := g.state()
	if state == nil || len(req.Entries) < g.net.cfg.MaxAppendEntries {
		return false
	}
	return state.LastIndex() > req.Entries[len(req.Entries)-1].Index
}

// resumeReplication proposes a no-op entry after a request in the given term has failed. prev is the index preceding the
// request's entries. It does nothing if the log ends at prev, or if this replica no longer leads in that term.
func (g *GroupTransport) resumeReplication(term, prev uint64) {
	if g.ProposeNoop == nil || g.deposed(term) {
		return
	}
	if state := g.state(); state != nil && state.LastIndex() > prev {
		g.ProposeNoop()
	}
}
