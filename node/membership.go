package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/placement"
)

// membership combines gossip, the catalog and the local replicas to tell which nodes are alive, how to reach them, and whether a group
// has a quorum.
type membership struct {
	ctx      context.Context // the node's lifetime
	self     string          // node ID
	gossip   memberGossip
	greet    func(ctx context.Context, nodeID string) // raftnet.Net.Ping
	topology topologyFunc
	group    groupFunc
	secret   func() string

	absences absences
}

// memberGossip is the part of gossip.Gossip that membership uses.
type memberGossip interface {
	Member(nodeID string) (gossip.Member, bool)
	Members() []gossip.Member
	Leader(group uint32) (gossip.LeaderAnnouncement, bool)
	SetKnownPeers(addrs []string)
	SendMissingMember(addr string, m gossip.MissingMember)
}

// Alive reports whether a node is alive according to gossip.
func (n *Node) Alive(nodeID string) bool { return n.members.alive(nodeID) }

// Leader returns the node that leads a group, and its term, as far as this node knows.
func (n *Node) Leader(group uint32) (nodeID string, term uint64, ok bool) {
	return n.members.leader(group)
}

// alive reports whether a node is alive according to gossip.
func (ms *membership) alive(id string) bool {
	if id == ms.self {
		return true
	}
	m, ok := ms.gossip.Member(id)
	return ok && m.Alive
}

// leader implements Node.Leader. It trusts the local replica over gossip.
func (ms *membership) leader(group uint32) (nodeID string, term uint64, ok bool) {
	if g, here := ms.group(group); here {
		if id, term := g.Leader(); id != "" {
			return catalog.NodeOf(id), term, true
		}
	}

	lead, ok := ms.gossip.Leader(group)
	return lead.NodeID, lead.Term, ok
}

// peerAddr returns a node's peer address. Gossip has the newest address; for a node that is down, the catalog has the last known address.
func (ms *membership) peerAddr(id string) (string, bool) {
	if m, ok := ms.gossip.Member(id); ok && m.Meta.Peer != "" {
		return m.Meta.Peer, true
	}

	if t := ms.topology(); t != nil {
		if node, ok := t.Node(id); ok {
			return node.Peer, true
		}
	}
	return "", false
}

// keyOf returns a node's public key and reports whether the node is a member. It falls back to gossip if the catalog has no key,
// because a joining node has no catalog yet and the local copy may be stale.
func (ms *membership) keyOf(id string) (key string, member bool) {
	member = true
	if t := ms.topology(); t != nil {
		if node, ok := t.Node(id); ok {
			key = node.Key
			member = node.State != catalog.Removed
		}
	}

	if key == "" {
		m, _ := ms.gossip.Member(id)
		key = m.Meta.Key
	}
	return key, member && key != ""
}

// update gives gossip the members' addresses, and records which members are absent.
func (ms *membership) update(t *catalog.Topology) {
	ms.gossip.SetKnownPeers(gossipAddrs(t, ms.self))
	ms.absences.update(t, ms.alive)
}

func gossipAddrs(t *catalog.Topology, self string) []string {
	var addrs []string
	for _, node := range t.Nodes {
		if node.ID != self && node.Gossip != "" && node.State != catalog.Removed {
			addrs = append(addrs, node.Gossip)
		}
	}
	return addrs
}

// view returns what package placement needs to know about the nodes.
func (ms *membership) view() placement.View {
	v := placement.View{DownFor: make(map[string]time.Duration), DiskFull: make(map[string]bool), Catalog: make(map[string]bool)}
	for _, m := range ms.gossip.Members() {
		v.DiskFull[m.NodeID] = m.Meta.DiskFull
	}

	ms.absences.mu.Lock()
	for node, since := range ms.absences.since {
		v.DownFor[node] = max(time.Since(since), 1)
	}
	ms.absences.mu.Unlock()

	if g, ok := ms.group(catalogGroup); ok {
		for _, m := range g.Members() {
			v.Catalog[catalog.NodeOf(m.ReplicaID)] = m.Voter
		}
	}
	return v
}

// voters returns the nodes that vote in a group, according to this node's replica or, if it has none, the catalog.
func (ms *membership) voters(group uint32, t *catalog.Topology) (nodeIDs []string) {
	if g, ok := ms.group(group); ok {
		for _, id := range g.Voters() {
			nodeIDs = append(nodeIDs, catalog.NodeOf(id))
		}
		return nodeIDs
	}

	for _, r := range replicasOf(t, group) {
		if r.Role == catalog.Voter {
			nodeIDs = append(nodeIDs, r.Node)
		}
	}
	return nodeIDs
}

// quorumLossReason returns "" if enough voters of a group are up to elect a leader. Otherwise it returns a message that lists the
// missing voters and says what to do.
func (ms *membership) quorumLossReason(group uint32) string {
	t := ms.topology()
	if t == nil {
		return ""
	}

	var up, down []string
	for _, id := range ms.voters(group, t) {
		name := ms.topology().NodeName(id)
		if ms.alive(id) {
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
	return fmt.Sprintf("%d of %d voters up, %d needed: start %s again; if that is impossible, see holdfast cluster recover --help",
		len(up), all, all/2+1, strings.Join(down, ", "))
}

// haltReason returns a message that says where the local replica of a group has halted, or "" if it has not halted.
func (ms *membership) haltReason(group uint32) string {
	g, ok := ms.group(group)
	if !ok {
		return ""
	}

	if fault := g.Halted(); fault != nil {
		return fmt.Sprintf("has halted at entry %d: see holdfast cluster health", fault.Index)
	}
	return ""
}

// withCause explains a request's error if the group has lost its quorum or has halted. It returns other errors unchanged.
func (ms *membership) withCause(group uint32, err error) error {
	if !errors.Is(err, fsm.ErrNotLeader) && !errors.Is(err, fsm.ErrOutcomeUnknown) {
		return err
	}
	if why := ms.quorumLossReason(group); why != "" {
		return &outageError{group: group, why: "has no majority: " + why, error: err}
	}
	if why := ms.haltReason(group); why != "" {
		return &outageError{group: group, why: why, isHalt: true, error: err}
	}
	return err
}

// announceLineage tells the catalog's voters that pass filter how far this data directory has progressed (its lineage position). If
// the node is later started from an older copy of the directory, it must contact those voters, and they detect the rollback.
func (ms *membership) announceLineage(filter func(nodeID string) bool) {
	t := ms.topology()
	if t == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ms.ctx, time.Second)
	defer cancel()

	var greeting sync.WaitGroup
	for _, id := range ms.voters(catalogGroup, t) {
		if filter(id) {
			greeting.Go(func() { ms.greet(ctx, id) })
		}
	}
	greeting.Wait()
}

// notifyAbsent sends a gossip.MissingMember message to the address of each absent member. If the process at that address has
// bootstrapped a new cluster by mistake, the message makes it stop; see identity.handleMissingMember.
func (ms *membership) notifyAbsent(t *catalog.Topology) {
	// In a large cluster, it is enough that the catalog's voters send these messages.
	const smallCluster = 5
	if len(t.Nodes) > smallCluster && !slices.Contains(ms.voters(catalogGroup, t), ms.self) {
		return
	}

	for _, node := range t.Nodes {
		if node.State != catalog.Removed && !ms.alive(node.ID) {
			proof := joinProof(ms.secret(), proofOfMissing, t.Cluster.ID, node.Name)
			ms.gossip.SendMissingMember(node.Gossip, gossip.MissingMember{ClusterID: t.Cluster.ID, Name: node.Name, Proof: proof})
		}
	}
}

// absences records when each absent member went down, as seen by this node.
type absences struct {
	mu    sync.Mutex // guards since
	since map[string]time.Time
}

// update starts the timer of members that have gone down, and forgets those that are back.
func (a *absences) update(t *catalog.Topology, alive func(string) bool) {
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

// outageError is the error of a request to a group that has lost its quorum or has halted.
type outageError struct {
	group  uint32
	why    string
	isHalt bool
	error  // the error of the last attempt
}

func (e *outageError) Error() string {
	text := fmt.Sprintf("shard %d %s", e.group, e.why)
	if errors.Is(e.error, fsm.ErrOutcomeUnknown) {
		return fsm.ErrOutcomeUnknown.Error() + ": " + text
	}
	return text
}

func (e *outageError) Unwrap() error { return e.error }

// Is makes the error match fsm.ErrHalted if the group has halted.
func (e *outageError) Is(target error) bool { return e.isHalt && target == fsm.ErrHalted } //nolint:errorlint // this is the comparison
