package shard

import (
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// Transport carries the messages of a group's Raft instance.
type Transport interface {
	raft.Transport
	raft.WithPreVote
	raft.WithClose
}

// voteTransport rewrites vote requests so that a replica grants its vote even to a candidate that it does not yet know as a
// voter. hashicorp/raft rejects such candidates, which can leave a group without a leader although a majority is alive.
// Suppose that leader A promotes C, and fails when only C has received that entry. C cannot win, because B still considers it
// a learner. B cannot win either, because its log is behind C's.
//
// That check is not part of the Raft algorithm, and elections are safe without it: voters compare logs, and a candidate counts
// votes according to its own configuration. A replica that is unaware of its own removal cannot disrupt the group. Its log is
// behind the majority's, so even its pre-vote fails.
type voteTransport struct {
	Transport
	// voters returns the voters in the candidate's configuration.
	voters func() []string
	// retry reports whether to repeat a pre-vote request that failed.
	retry func() bool
	// earlyTerm is the term of the last election that ReportLeaderExit started.
	earlyTerm *atomic.Uint64
}

// RequestVote omits the candidate's ID, so that the receiver does not check whether the candidate is a voter. The receiver
// uses the address for everything else.
func (v voteTransport) RequestVote(id raft.ServerID, addr raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	unnamed := *req
	unnamed.ID = nil

	// TimeoutNow marks an election as a leadership transfer, in which replicas vote even if they still hear from a leader. No
	// leader asked for an election that ReportLeaderExit started, so voters that still have a leader must be able to reject it.
	if req.Term == v.earlyTerm.Load() {
		unnamed.LeadershipTransfer = false
	}
	return v.Transport.RequestVote(id, addr, &unnamed, resp)
}

// RequestPreVote cannot omit the ID. If the receiver rejects the candidate, the request is repeated with the ID of each of the other
// voters in turn; the receiver knows at least one of them as a voter. This is safe: a pre-vote changes no state at the receiver, and the
// other reasons to reject it depend on the address and the log, not on the ID.
func (v voteTransport) RequestPreVote(id raft.ServerID, addr raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	err := v.Transport.RequestPreVote(id, addr, req, resp)
	for err != nil && v.retry() {
		err = v.Transport.RequestPreVote(id, addr, req, resp)
	}

	for _, voter := range v.voters() {
		if err != nil {
			return err
		}
		if resp.Granted || resp.Term > req.Term {
			return nil
		}
		if voter == string(req.ID) {
			continue
		}

		renamed := *req
		renamed.ID = []byte(voter)
		err = v.Transport.RequestPreVote(id, addr, &renamed, resp)
	}

	return err
}
