package node

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Ready returns nil once this node has started completely: it knows the topology, all its replicas are open, and each has a leader.
func (n *Node) Ready() error { return n.readiness.readyExcept(func(uint32) bool { return false }) }

// Serving returns an error if another node could serve requests better than this one. An outage that affects all nodes is not an
// error: a load balancer would take every node out of rotation, and so drop even the requests that still work.
func (n *Node) Serving() error { return n.readiness.serving() }

// cutOffBeats is how many heartbeat timeouts this node may go without hearing from the catalog's leader, while the catalog has a
// quorum, before Serving fails. It is longer than an election, and longer than gossip takes to notice that the quorum is lost.
const cutOffBeats = 12

// readiness implements Node.Ready and Node.Serving. It is safe for concurrent use.
type readiness struct {
	ctx                context.Context // the node's lifetime
	self               string          // node ID
	heartbeat          time.Duration
	topology           topologyFunc
	group              groupFunc
	alive              func(nodeID string) bool
	quorumLossReason   func(group uint32) string
	refusesConnections func(ctx context.Context, nodeID string) bool
	certificateExpired func() bool
	diskStalled        func() bool

	hasServed  atomic.Bool  // serving has returned nil at least once
	notRunning atomic.Int64 // how many absent members refused connections at the last probe
}

// readyExcept is like Node.Ready, but tolerates a missing leader in the groups for which excused returns true.
func (rd *readiness) readyExcept(excused func(group uint32) bool) error {
	t := rd.topology()
	if t == nil {
		return errors.New("this node has no copy of the catalog yet")
	}
	if rd.ctx.Err() != nil {
		return fsm.ErrClosed
	}

	check := func(group uint32) error {
		g, ok := rd.group(group)
		if !ok {
			return fmt.Errorf("replica of shard %d is not open yet", group)
		}
		if g.HasHalted() { // the node forwards the group's requests, and serves all others
			return nil
		}

		leader, _ := g.Leader()
		if leader == "" {
			if excused(group) {
				return nil
			}
			if why := rd.quorumLossReason(group); why != "" {
				return fmt.Errorf("shard %d has no majority: %s", group, why)
			}
			return fmt.Errorf("shard %d has no leader", group)
		}
		if leader == g.ReplicaID() && !g.IsLeader() {
			return fmt.Errorf("the leader of shard %d has just been elected", group)
		}

		return nil
	}
	if err := check(catalogGroup); err != nil {
		return err
	}

	for i := range t.Shards {
		if s := &t.Shards[i]; assignedReplica(rd.self, s) != "" {
			if err := check(s.ID); err != nil {
				return err
			}
		}
	}

	return nil
}

// serving implements Node.Serving.
func (rd *readiness) serving() error {
	if rd.certificateExpired() {
		return errors.New("the certificate of this node has expired, so clients cannot connect: replace the file that its log names")
	}

	// The replicas of this node stand still, so a write would commit elsewhere and then wait here for its own effect.
	if rd.diskStalled() {
		return ErrDiskStalled
	}

	if !rd.hasServed.Load() {
		if err := rd.readyExcept(func(group uint32) bool { return rd.quorumLossReason(group) != "" }); err != nil {
			return err
		}
	}

	g, ok := rd.group(catalogGroup)
	if !ok || rd.ctx.Err() != nil {
		return fsm.ErrClosed
	}

	switch leader, _ := g.Leader(); {
	case leader != "" || g.HasHalted():
		// This node is connected, or the outage is the same everywhere.
	case rd.quorumLossReason(catalogGroup) != "":
		alive, absent := rd.memberLiveness(rd.topology())
		if len(absent)-int(rd.notRunning.Load()) > alive {
			return fmt.Errorf("this node may be cut off from most others, and the catalog has no majority here: %s",
				rd.quorumLossReason(catalogGroup))
		}
	case time.Since(g.LastContact()) > cutOffBeats*rd.heartbeat:
		return errors.New("this node does not hear the leader of the catalog: check that other nodes reach its --peer address")
	}

	rd.hasServed.Store(true)
	return nil
}

// memberLiveness returns the number of live members and the IDs of the absent ones.
func (rd *readiness) memberLiveness(t *catalog.Topology) (alive int, absent []string) {
	for _, node := range t.Nodes {
		switch {
		case node.State == catalog.Removed:
		case rd.alive(node.ID):
			alive++
		default:
			absent = append(absent, node.ID)
		}
	}
	return alive, absent
}

// probeAbsent counts the absent members that refuse TCP connections, if most members are absent. Such members are not running, whereas
// members that time out may be the majority side of a network partition.
func (rd *readiness) probeAbsent(t *catalog.Topology) {
	var refusing map[string]struct{}
	if alive, absent := rd.memberLiveness(t); len(absent) > alive {
		refusing = fanOut(absent, func(id string) (struct{}, bool) { return struct{}{}, rd.refusesConnections(rd.ctx, id) })
	}
	rd.notRunning.Store(int64(len(refusing)))
}
