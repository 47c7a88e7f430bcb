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

// votes asks for votes in such a way that replicas grant them to a voter that they do not know yet. hashicorp/raft
// refuses this, which can leave a group without a leader although most voters are alive. This happens if a leader
// promotes a third replica to a voter and is lost when only that replica has the entry. The third replica cannot be
// elected, because the second one takes it for a learner. The second one cannot be elected either, because its log is
// behind.
//
// Elections are safe without this refusal, which is not part of Raft: replicas compare the logs, and a candidate counts
// votes by its own configuration. A replica that does not know that it was removed does not disturb the group: its log
// is older than that of most voters, so they refuse even the pre-vote.
type votes struct {
	Transport
	// voters returns the voters in the candidate's configuration.
	voters func() []string
	// again reports whether to repeat a pre-vote that got no answer.
	again func() bool
	// early is the term of the last election that LeaderGone has begun.
	early *atomic.Uint64
}

// RequestVote omits the candidate's id. The receiver then does not check whether the candidate is a voter. For
// everything else it uses the address.
func (v votes) RequestVote(id raft.ServerID, addr raft.ServerAddress, q *raft.RequestVoteRequest, a *raft.RequestVoteResponse) error {
	unnamed := *q
	unnamed.ID = nil
	if q.Term == v.early.Load() { // no leader has asked for it, so replicas that have a leader must refuse
		unnamed.LeadershipTransfer = false
	}
	return v.Transport.RequestVote(id, addr, &unnamed, a)
}

// RequestPreVote asks again in the name of the other voters if the receiver has refused the candidate. The receiver
// knows at least one of them. The id cannot be omitted here. This is safe: a pre-vote changes nothing at the receiver,
// and its other reasons to refuse depend on the address and the log, not on the id.
func (v votes) RequestPreVote(id raft.ServerID, addr raft.ServerAddress, q *raft.RequestPreVoteRequest, a *raft.RequestPreVoteResponse) error {
	err := v.Transport.RequestPreVote(id, addr, q, a)
	for err != nil && v.again() {
		err = v.Transport.RequestPreVote(id, addr, q, a)
	}

	for _, voter := range v.voters() {
		if err != nil || a.Granted || a.Term > q.Term {
			break
		}
		if voter == string(q.ID) {
			continue
		}

		renamed := *q
		renamed.ID = []byte(voter)
		err = v.Transport.RequestPreVote(id, addr, &renamed, a)
	}

	return err
}
