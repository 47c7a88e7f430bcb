package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/latency"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/node/shard"
)

// steadyBeats is how many heartbeat timeouts a node must have responded without interruption before it gets leadership back.
const steadyBeats = 30

// canLeadTimeout limits the health check of a candidate for leadership.
const canLeadTimeout = 2 * time.Second

// leaderBalancer decides which replica should lead a group. Any voter can win an election; afterwards the leader transfers leadership
// to the node that is preferred by operator settings or for load balancing, unless that node is unhealthy. It has no mutable state.
type leaderBalancer struct {
	ctx       context.Context // the node's lifetime
	log       *slog.Logger
	heartbeat time.Duration
	spawn     func(func()) // starts a goroutine that ends before the storage closes

	topology topologyFunc
	group    groupFunc
	replicas func() map[uint32]*localReplica
	leader   leaderFunc
	voters   func(group uint32, t *catalog.Topology) (nodeIDs []string)
	call     callFunc

	// The health of peers, and of this node's disk.
	alive      func(nodeID string) bool
	awayWithin func(nodeID string, period time.Duration) bool
	nodeStatus statusFunc
	caughtUp   func(ctx context.Context, g *shard.Group, replicaID string) bool
	clockOK    func(ctx context.Context, nodeID string) bool
	syncTime   func() time.Duration
}

// recentlyUnreachable reports whether a node has been unreachable within the last steadyBeats heartbeat timeouts.
func (b *leaderBalancer) recentlyUnreachable(nodeID string) bool {
	return b.awayWithin(nodeID, steadyBeats*b.heartbeat)
}

// nextLeader returns the replica that should take over leadership of g from this node, if any. It must be a healthy voter. It must
// also either have a clearly faster disk, or be a preferred leader whose disk is not clearly slower.
func (b *leaderBalancer) nextLeader(g *shard.Group, leadership *placement.LeaderBalancer, slow slowPeers) (string, bool) {
	replicas := make(map[string]string) // the voters' replica IDs, by node ID
	for _, id := range g.Voters() {
		replicas[catalog.NodeOf(id)] = id
	}

	voters := slices.Sorted(maps.Keys(replicas))
	own := b.syncTime()
	preferred := leadership.Successors(g.ID(), voters, false)
	for _, to := range leadership.Successors(g.ID(), voters, latency.IsSlower(own, 0)) {
		better := func() bool {
			theirs, err := b.checkCanLead(b.ctx, g, replicas[to])
			if err != nil {
				return false
			}
			return latency.IsSlower(own, theirs) || (slices.Contains(preferred, to) && !latency.IsSlower(theirs, own))
		}
		eligible := replicas[to] != "" && !b.recentlyUnreachable(to) && !g.TransferAttempted(replicas[to])
		if !eligible || !slow.check(to, better) {
			continue
		}

		if !slices.Contains(preferred, to) {
			b.log.Warn("this node's disk is slow: handing leadership to a node with a faster one", "group", g.ID(), "sync", own)
		}
		return replicas[to], true
	}

	return "", false
}

// canLead reports whether a peer's replica is healthy enough to lead the group. It implements shard.Config.CanLead.
func (b *leaderBalancer) canLead(ctx context.Context, group uint32, replicaID string) bool {
	g, ok := b.group(group)
	if !ok {
		return false
	}

	_, err := b.checkCanLead(ctx, g, replicaID)
	return err == nil
}

// checkCanLead returns an error that says why a peer's replica cannot lead the group now. If it can, checkCanLead returns the typical duration
// of that peer's log syncs.
func (b *leaderBalancer) checkCanLead(ctx context.Context, g *shard.Group, replicaID string) (time.Duration, error) {
	nodeID := catalog.NodeOf(replicaID)
	if !b.alive(nodeID) {
		return 0, errors.New("it is down")
	}

	ctx, cancel := context.WithTimeout(ctx, canLeadTimeout)
	defer cancel()

	if !b.caughtUp(ctx, g, replicaID) {
		return 0, errors.New("it is behind: try again later")
	}

	status, err := b.nodeStatus(ctx, nodeID, catalogGroup)
	switch {
	case err != nil:
		return 0, errors.New("it does not respond: try again later")
	case status.DiskFull:
		return 0, errors.New("its disk is nearly full: free some space first")
	case status.DiskStalled:
		return 0, errors.New("its disk hangs: repair it first")
	case !b.clockOK(ctx, nodeID):
		return 0, errors.New("its clock is wrong: correct it first")
	}

	return status.SyncTime, nil
}

// sortByRank sorts the replicas of a group by the operators' leader preference. All nodes compute the same order. Ties are rotated by
// group ID, so that the shards of a failed node spread over the others.
func (b *leaderBalancer) sortByRank(group uint32, replicaIDs []string) {
	t := b.topology()
	if t == nil || len(replicaIDs) == 0 {
		return
	}

	slices.Sort(replicaIDs)
	first := int(group) % len(replicaIDs)
	copy(replicaIDs, slices.Concat(replicaIDs[first:], replicaIDs[:first]))
	slices.SortStableFunc(replicaIDs, func(a, b string) int {
		return cmp.Compare(placement.RankOf(t, group, catalog.NodeOf(a)), placement.RankOf(t, group, catalog.NodeOf(b)))
	})
}

// preferLeaders implements shard.Config.RankLeaders. Nodes that were recently unreachable come last.
func (b *leaderBalancer) preferLeaders(group uint32, replicaIDs []string) {
	b.sortByRank(group, replicaIDs)
	var steady, away []string
	for _, id := range replicaIDs {
		if b.recentlyUnreachable(catalog.NodeOf(id)) {
			away = append(away, id)
		} else {
			steady = append(steady, id)
		}
	}

	copy(replicaIDs, append(steady, away...))
}

// peerGone starts elections early in the groups that a peer led, because the peer's process appears to have exited.
func (b *leaderBalancer) peerGone(nodeID string) {
	for group, m := range b.replicas() {
		leader, _ := m.Leader()
		if catalog.NodeOf(leader) != nodeID {
			continue
		}

		others := slices.DeleteFunc(m.Voters(), func(id string) bool { return id == leader })
		b.sortByRank(group, others)
		b.spawn(func() { m.ReportLeaderExit(leader, others) })
	}
}

// transferRequest asks a group's leader to hand over to a node.
type transferRequest struct {
	Group  uint32
	NodeID string
}

// Transfer moves the leadership of a group to a node. If the leader changes in the meantime, it retries with the new leader.
func (n *Node) Transfer(ctx context.Context, group uint32, nodeID string) error {
	return n.balancer.transfer(ctx, group, nodeID)
}

// transfer implements Node.Transfer.
func (b *leaderBalancer) transfer(ctx context.Context, group uint32, nodeID string) error {
	const attempts = 3
	for attempt := 1; ; attempt++ {
		err := b.requestTransfer(ctx, group, nodeID)
		retry := errors.Is(err, fsm.ErrNotLeader) && attempt < attempts
		if !retry {
			return err
		}
		if sleep.For(ctx, b.heartbeat/2) != nil {
			return err
		}
	}
}

func (b *leaderBalancer) requestTransfer(ctx context.Context, group uint32, nodeID string) error {
	leader, _, ok := b.leader(group)
	if !ok {
		return fmt.Errorf("transfer: %w", errNoLeader)
	}
	if leader == nodeID {
		return nil
	}
	if t := b.topology(); t != nil && !slices.Contains(b.voters(group, t), nodeID) {
		return fmt.Errorf("node %s has no vote in shard %d: see holdfast cluster shards", b.topology().NodeName(nodeID), group)
	}

	request, err := json.Marshal(transferRequest{group, nodeID})
	if err != nil {
		return fmt.Errorf("transfer: %w", err)
	}

	_, err = b.call(ctx, leader, callTransfer, request)
	if errors.Is(err, raftnet.ErrUnreachable) || errors.Is(err, raftnet.ErrNoAddress) {
		return fmt.Errorf("transfer: %w: %v", errNoResponse, err) //nolint:errorlint // callers must not match the network error
	}
	if err != nil && strings.Contains(err.Error(), fsm.ErrNotLeader.Error()) { // errors of other nodes arrive as text
		return fmt.Errorf("transfer: %w", fsm.ErrNotLeader)
	}
	return err
}

// serveTransfer handles callTransfer on the group's leader.
func (b *leaderBalancer) serveTransfer(ctx context.Context, request []byte) ([]byte, error) {
	var req transferRequest
	if err := json.Unmarshal(request, &req); err != nil {
		return nil, fmt.Errorf("transfer: %w", err)
	}

	g, ok := b.group(req.Group)
	if !ok {
		return nil, errNoLeader
	}

	for _, m := range g.Members() {
		if catalog.NodeOf(m.ReplicaID) == req.NodeID && m.Voter {
			theirs, err := b.checkCanLead(ctx, g, m.ReplicaID)
			if err == nil && latency.IsSlower(theirs, b.syncTime()) {
				err = fmt.Errorf("its disk takes %v for a write: repair it first", theirs.Round(time.Millisecond))
			}
			if err != nil {
				return nil, fmt.Errorf("node %s cannot lead, because %w", b.topology().NodeName(req.NodeID), err)
			}
			return nil, g.TransferLeadership(ctx, m.ReplicaID)
		}
	}

	return nil, fmt.Errorf("node %s has no vote in shard %d", b.topology().NodeName(req.NodeID), req.Group)
}
