package node

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/placement"
)

// absences records since when this node has not seen other members.
type absences struct {
	mu    sync.Mutex
	since map[string]time.Time
}

// look updates the absent members.
func (a *absences) look(t *catalog.Topology, alive func(string) bool) {
	a.mu.Lock()
	defer a.mu.Unlock()

	away := make(map[string]time.Time)
	for _, node := range t.Nodes {
		if alive(node.ID) {
			continue
		}
		away[node.ID] = a.since[node.ID]
		if away[node.ID].IsZero() {
			away[node.ID] = time.Now()
		}
	}

	a.since = away
}

// view returns what the placement needs to know about the nodes.
func (n *Node) view() placement.View {
	v := placement.View{Away: make(map[string]time.Duration), Full: make(map[string]bool), Catalog: make(map[string]bool)}
	for _, m := range n.gossip.Members() {
		v.Full[m.NodeID] = m.Meta.Full
	}

	n.absences.mu.Lock()
	for node, since := range n.absences.since {
		v.Away[node] = max(time.Since(since), 1)
	}
	n.absences.mu.Unlock()

	if g, ok := n.Group(catalogGroup); ok {
		for _, m := range g.Members() {
			v.Catalog[nodeOf(m.ReplicaID)] = m.Voter
		}
	}
	return v
}

// outage is the error of a request to a shard that has too few voters up, or has halted.
type outage struct {
	group  uint32
	why    string
	isHalt bool
	error  // the error of the last attempt
}

func (e *outage) Error() string {
	text := fmt.Sprintf("shard %d %s", e.group, e.why)
	if errors.Is(e.error, fsm.ErrOutcomeUnknown) {
		return fsm.ErrOutcomeUnknown.Error() + ": " + text
	}
	return text
}

func (e *outage) Unwrap() error { return e.error }

// Is is for package errors.
func (e *outage) Is(target error) bool { return e.isHalt && target == fsm.ErrHalted } //nolint:errorlint // this is the comparison

// withCause adds to the error of a request that its group has no majority or has halted, if that is the case.
func (n *Node) withCause(group uint32, err error) error {
	if !errors.Is(err, fsm.ErrNotLeader) && !errors.Is(err, fsm.ErrOutcomeUnknown) {
		return err
	}
	if why := n.withoutMajority(group); why != "" {
		return &outage{group: group, why: "has no majority: " + why, error: err}
	}
	if why := n.haltOf(group); why != "" {
		return &outage{group: group, why: why, isHalt: true, error: err}
	}
	return err
}

// withoutMajority returns an empty string if enough voters of a group are up to elect a leader. Otherwise it returns
// which voters are missing and what to do.
func (n *Node) withoutMajority(group uint32) string {
	t := n.topology.Load()
	if t == nil {
		return ""
	}

	var up, down []string
	for _, id := range n.voters(group, t) {
		name := n.nameOf(id)
		if n.alive(id) {
			up = append(up, name)
		} else {
			down = append(down, name)
		}
	}

	slices.Sort(down)
	all := len(up) + len(down)
	if len(up) > all/2 || all == 0 {
		return ""
	}
	return fmt.Sprintf("%d of %d voters up, %d needed: start %s again; if that is impossible, see holdfast cluster recover --help", len(up), all, all/2+1, strings.Join(down, ", "))
}

// voters returns the nodes that vote in a group, according to this node's replica or, if it has none, the catalog.
func (n *Node) voters(group uint32, t *catalog.Topology) (nodeIDs []string) {
	if g, ok := n.Group(group); ok {
		for _, m := range g.Members() {
			if m.Voter {
				nodeIDs = append(nodeIDs, nodeOf(m.ReplicaID))
			}
		}
		return nodeIDs
	}

	for i := range t.Shards {
		for _, r := range t.Shards[i].Replicas {
			if t.Shards[i].ID == group && r.Role == catalog.Voter {
				nodeIDs = append(nodeIDs, r.Node)
			}
		}
	}
	return nodeIDs
}

// Ready returns nil if this node has started completely: it knows the topology, all its replicas are open, and each has a
// leader.
func (n *Node) Ready() error { return n.readyExcept(func(uint32) bool { return false }) }

// readyExcept is like Ready, but accepts that some groups have no leader.
func (n *Node) readyExcept(excused func(group uint32) bool) error {
	t := n.topology.Load()
	if t == nil {
		return errors.New("this node has no copy of the catalog yet")
	}
	if n.ctx.Err() != nil {
		return fsm.ErrClosed
	}

	check := func(group uint32) error {
		g, ok := n.Group(group)
		if !ok {
			return fmt.Errorf("replica of shard %d is not open yet", group)
		}
		if g.HasHalted() { // the node forwards the group's requests, and serves all others
			return nil
		}

		if leader, _ := g.Leader(); leader == "" {
			if excused(group) {
				return nil
			}
			if why := n.withoutMajority(group); why != "" {
				return fmt.Errorf("shard %d has no majority: %s", group, why)
			}
			return fmt.Errorf("shard %d has no leader", group)
		} else if leader == g.ReplicaID() && !g.IsLeader() {
			return fmt.Errorf("the leader of shard %d has just been elected", group)
		}

		return nil
	}
	if err := check(catalogGroup); err != nil {
		return err
	}

	for i := range t.Shards {
		for _, r := range t.Shards[i].Replicas {
			if r.Node == n.ID() {
				if err := check(t.Shards[i].ID); err != nil {
					return err
				}
			}
		}
	}

	return nil
}

// cutOffBeats is how long this node may hear no leader of a catalog that has a majority, in heartbeat timeouts. It is
// longer than an election, and than gossip takes to notice that the majority is gone.
const cutOffBeats = 12

// serving is the state of Serving.
type serving struct {
	begun atomic.Bool // the node has served
	// refusing is how many absent members refused connections at the last probe.
	refusing atomic.Int64
}

// Serving returns an error if another node could serve requests better than this one. An outage that all nodes share is
// no reason: a balancer would then also stop the requests that still work.
func (n *Node) Serving() error {
	if n.certificateExpired() {
		return errors.New("the certificate of this node has expired, so clients cannot connect: replace the file that its log names")
	}

	if !n.serving.begun.Load() {
		if err := n.readyExcept(func(group uint32) bool { return n.withoutMajority(group) != "" }); err != nil {
			return err
		}
	}

	g, ok := n.Group(catalogGroup)
	if !ok || n.ctx.Err() != nil {
		return fsm.ErrClosed
	}

	switch leader, _ := g.Leader(); {
	case leader != "" || g.HasHalted():
	case n.withoutMajority(catalogGroup) != "":
		alive, absent := n.reach(n.topology.Load())
		if len(absent)-int(n.serving.refusing.Load()) > alive {
			return fmt.Errorf("this node may be cut off from most others, and the catalog has no majority here: %s", n.withoutMajority(catalogGroup))
		}
	case time.Since(g.LastContact()) > cutOffBeats*n.heartbeat():
		return errors.New("this node does not hear the leader of the catalog: check that other nodes reach its --peer address")
	}

	n.serving.begun.Store(true)
	return nil
}

// Silent says for how long other nodes have not answered this one, by their ids.
func (n *Node) Silent() map[string]time.Duration { return n.net.Silent() }

// reach returns how many members are alive, and the ids of the others.
func (n *Node) reach(t *catalog.Topology) (alive int, absent []string) {
	for _, node := range t.Nodes {
		switch {
		case node.State == catalog.Removed:
		case n.alive(node.ID):
			alive++
		default:
			absent = append(absent, node.ID)
		}
	}
	return alive, absent
}

// probeAbsent counts the absent members that refuse connections, if most members are absent. Those are not running. Members
// that are only silent may be the larger side of a partition.
func (n *Node) probeAbsent(t *catalog.Topology) {
	var refusing atomic.Int64
	if alive, absent := n.reach(t); len(absent) > alive {
		var probing sync.WaitGroup
		for _, id := range absent {
			probing.Go(func() {
				if n.net.Refuses(n.ctx, id) {
					refusing.Add(1)
				}
			})
		}
		probing.Wait()
	}

	n.serving.refusing.Store(refusing.Load())
}

// absenceLoop looks after absent members.
func (n *Node) absenceLoop() {
	for sleep.For(n.ctx, sleep.UntilTick(reconcileEvery)) == nil {
		if t := n.topology.Load(); t != nil {
			n.probeAbsent(t)
			n.missAbsent(t)
		}
	}
}
