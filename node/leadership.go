package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/latency"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/node/shard"
)

// Any voter can win an election. Afterwards, the leader hands over to a node that operators or the balance prefer, unless
// that node is sick.

// steadyBeats is how long a node must have answered without a gap before it gets leadership back, in heartbeat timeouts.
const steadyBeats = 30

func (n *Node) heartbeat() time.Duration { return cmp.Or(n.cfg.Timing.Heartbeat, time.Second) }

func (n *Node) wasAway(nodeID string) bool { return n.net.WasAway(nodeID, steadyBeats*n.heartbeat()) }

// balanceLeadership hands a group that this node leads to a better leader, if there is one.
func (n *Node) balanceLeadership(g *shard.Group, leadership *placement.Leadership) {
	replicas := make(map[string]string) // of the voters, by node
	for _, m := range g.Members() {
		if m.Voter {
			replicas[nodeOf(m.ReplicaID)] = m.ReplicaID
		}
	}

	voters := slices.Sorted(maps.Keys(replicas))
	own := n.syncs.Usual()
	preferred := leadership.Successors(g.ID(), voters, false)
	for _, to := range leadership.Successors(g.ID(), voters, latency.Slower(own, 0)) {
		better := func() bool {
			theirs, err := n.checkFit(n.ctx, g, replicas[to])
			return err == nil && (latency.Slower(own, theirs) || (slices.Contains(preferred, to) && !latency.Slower(theirs, own)))
		}
		if replicas[to] == "" || n.wasAway(to) || g.Tried(replicas[to]) || !n.ask(to, better) {
			continue
		}
		if !slices.Contains(preferred, to) {
			n.log.Warn("this node's disk is slow: handing leadership to a node with a faster one", "group", g.ID(), "sync", own)
		}

		n.change("hand leadership to the preferred node", func(ctx context.Context) error {
			err := g.TransferLeadership(ctx, replicas[to])
			if err == nil && g.ID() != catalogGroup {
				leadership.HandedOver(to)
			}
			return err
		})
		return
	}
}

// checkFit returns an error if the replica of another node could not lead the group now. Otherwise it returns the usual
// duration of that node's syncs.
func (n *Node) checkFit(ctx context.Context, g *shard.Group, replicaID string) (time.Duration, error) {
	nodeID := nodeOf(replicaID)
	if !n.alive(nodeID) {
		return 0, errors.New("it is down")
	}

	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()

	if !n.caughtUp(ctx, g, replicaID) {
		return 0, errors.New("it is behind: try again later")
	}

	status, err := n.nodeStatus(ctx, nodeID, catalogGroup)
	switch {
	case err != nil:
		return 0, errors.New("it does not answer: try again later")
	case status.DiskFull:
		return 0, errors.New("its disk is nearly full: make room first")
	case status.DiskHangs:
		return 0, errors.New("its disk hangs: repair it first")
	case !n.clockFits(ctx, nodeID):
		return 0, errors.New("its clock is wrong: set it right first")
	}

	return status.SyncTime, nil
}

// byRank orders the replicas of a group by how much operators want them to lead. All nodes compute the same order. It
// differs between groups, so that the shards of one node spread over the others.
func (n *Node) byRank(group uint32, replicaIDs []string) {
	t := n.topology.Load()
	if t == nil || len(replicaIDs) == 0 {
		return
	}

	slices.Sort(replicaIDs)
	first := int(group) % len(replicaIDs)
	copy(replicaIDs, slices.Concat(replicaIDs[first:], replicaIDs[:first]))
	slices.SortStableFunc(replicaIDs, func(a, b string) int {
		return cmp.Compare(placement.RankOf(t, group, nodeOf(a)), placement.RankOf(t, group, nodeOf(b)))
	})
}

// preferLeaders implements shard.Config.Prefer. Nodes that were away a moment ago come last.
func (n *Node) preferLeaders(group uint32, replicaIDs []string) {
	n.byRank(group, replicaIDs)
	var steady, away []string
	for _, id := range replicaIDs {
		if n.wasAway(nodeOf(id)) {
			away = append(away, id)
		} else {
			steady = append(steady, id)
		}
	}

	copy(replicaIDs, append(steady, away...))
}

// peerGone starts elections in the groups that a node led, because its process seems to have ended.
func (n *Node) peerGone(nodeID string) {
	for group, m := range n.members() {
		leader, _ := m.Leader()
		if nodeOf(leader) != nodeID {
			continue
		}

		var others []string
		for _, member := range m.Members() {
			if member.Voter && member.ReplicaID != leader {
				others = append(others, member.ReplicaID)
			}
		}

		n.byRank(group, others)
		n.work.Go(func() { m.LeaderGone(leader, others) })
	}
}

// transferRequest asks a group's leader to hand over to a node.
type transferRequest struct {
	Group  uint32
	NodeID string
}

// Transfer moves the leadership of a group to a node. If the leader hands over by itself meanwhile, it asks the next one.
func (n *Node) Transfer(ctx context.Context, group uint32, nodeID string) error {
	const attempts = 3
	for attempt := 1; ; attempt++ {
		err := n.askForTransfer(ctx, group, nodeID)
		if !errors.Is(err, fsm.ErrNotLeader) || attempt == attempts || sleep.For(ctx, n.heartbeat()/2) != nil {
			return err
		}
	}
}

func (n *Node) askForTransfer(ctx context.Context, group uint32, nodeID string) error {
	leader, _, ok := n.Leader(group)
	if !ok {
		return fmt.Errorf("transfer: %w", errNoLeader)
	}
	if leader == nodeID {
		return nil
	}
	if t := n.topology.Load(); t != nil && !slices.Contains(n.voters(group, t), nodeID) {
		return fmt.Errorf("node %s has no vote in shard %d: see holdfast cluster shards", n.nameOf(nodeID), group)
	}

	request, err := json.Marshal(transferRequest{group, nodeID})
	if err != nil {
		return fmt.Errorf("transfer: %w", err)
	}

	if _, err = n.net.Call(ctx, leader, callTransfer, request); errors.Is(err, raftnet.ErrUnreachable) || errors.Is(err, raftnet.ErrNoAddress) {
		return fmt.Errorf("transfer: %w: %v", errNoAnswer, err) //nolint:errorlint // callers must not match the network error
	}
	if err != nil && strings.Contains(err.Error(), fsm.ErrNotLeader.Error()) { // errors of other nodes arrive as text
		return fmt.Errorf("transfer: %w", fsm.ErrNotLeader)
	}
	return err
}

func (n *Node) serveTransfer(ctx context.Context, _ string, request []byte) ([]byte, error) {
	var q transferRequest
	if err := json.Unmarshal(request, &q); err != nil {
		return nil, fmt.Errorf("transfer: %w", err)
	}

	g, ok := n.Group(q.Group)
	if !ok {
		return nil, errNoLeader
	}

	for _, m := range g.Members() {
		if nodeOf(m.ReplicaID) == q.NodeID && m.Voter {
			theirs, err := n.checkFit(ctx, g, m.ReplicaID)
			if err == nil && latency.Slower(theirs, n.syncs.Usual()) {
				err = fmt.Errorf("its disk takes %v for a write: repair it first", theirs.Round(time.Millisecond))
			}
			if err != nil {
				return nil, fmt.Errorf("node %s cannot lead, because %w", n.nameOf(q.NodeID), err)
			}
			return nil, g.TransferLeadership(ctx, m.ReplicaID)
		}
	}

	return nil, fmt.Errorf("node %s has no vote in shard %d", n.nameOf(q.NodeID), q.Group)
}
