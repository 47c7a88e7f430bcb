package node

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Names of the calls between nodes.
const (
	callStatus    = "status"
	callCatalogAt = "catalog-at" // waits until the node's catalog includes an entry
	callTransfer  = "transfer"
)

func randomID() (id [16]byte) {
	_, _ = rand.Read(id[:]) // never fails: crypto/rand stops the process instead
	return id
}

// WatchCatalog calls f after changes of the local catalog, one call at a time. Changes during a call cause one more. The
// returned function stops the calls, and waits for one that is in progress.
func (n *Node) WatchCatalog(f func()) (stop func()) {
	return n.watchers.Add(n.ctx, &n.loop, f)
}

func (n *Node) catalogApplied(fsm.Applied) {
	n.wake()
	n.watchers.Notify()
}

// CatalogView returns a consistent view of this node's copy of the catalog. The caller must close it. Read it with the
// functions of package catalog, through catalog.View.
func (n *Node) CatalogView() kv.View {
	if g, ok := n.Group(catalogGroup); ok {
		if view, err := g.View(); err == nil {
			return view
		}
	}
	return n.state.Shard(catalogGroup).View()
}

// SyncCatalog makes what CatalogView has returned so far survive a power cut.
func (n *Node) SyncCatalog() error { return n.state.Sync() }

// CatalogStatus reports whether this node's catalog has reached the entry with which the node joined, and whether it
// has a leader now.
func (n *Node) CatalogStatus() (complete, led bool) {
	if t := n.topology.Load(); t != nil {
		_, complete = t.Node(n.ID())
	}

	if g, ok := n.Group(catalogGroup); ok {
		leader, _ := g.Leader()
		led = leader != "" && g.Halted() == nil
	}
	return complete, led
}

// ShardOf returns the shard of a routing key. It returns false if the topology is not known yet.
func (n *Node) ShardOf(routingKey string) (uint32, bool) {
	t := n.topology.Load()
	if t == nil {
		return 0, false
	}

	slot := routing.Slot(routingKey)
	for i := range t.Shards {
		if s := &t.Shards[i]; slot >= s.First && slot <= s.Last {
			return s.ID, true
		}
	}
	return 0, false
}

// Do executes calls as one atomic step of a group, whichever node leads it. They take effect exactly once as long as
// this node runs.
func (n *Node) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	out, err := n.gateway.do(ctx, group, calls)
	return out, n.withCause(group, err)
}

// Propose executes a frame on the node that leads the group.
func (n *Node) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	out, err := n.router.propose(ctx, group, f)
	return out, n.withCause(group, err)
}

// Query answers calls linearizably on the node that leads the group.
func (n *Node) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	results, applied, err := n.router.query(ctx, group, calls)
	return results, applied, n.withCause(group, err)
}

// Catalog executes a catalog command and returns its answer. It first waits until all live nodes have the change, so
// that for example a new policy applies everywhere, but no longer than policyWait.
func (n *Node) Catalog(ctx context.Context, call fsm.Call) ([]byte, error) {
	out, err := n.Do(ctx, catalogGroup, []fsm.Call{call})
	if err != nil {
		return nil, err
	}

	if err := out.Results[0].Err(); err != nil {
		return nil, err
	}

	n.SpreadCatalog(ctx, out.Index)
	return out.Results[0].Body, nil
}

// policyWait limits how long a change waits for nodes that do not answer.
const policyWait = 2 * time.Second

// SpreadCatalog waits until all live nodes have applied the catalog up to an index, but no longer than policyWait.
func (n *Node) SpreadCatalog(ctx context.Context, index uint64) {
	t := n.topology.Load()
	if t == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, policyWait)
	defer cancel()

	request := binary.AppendUvarint(nil, index)
	var asked sync.WaitGroup
	if len(t.Nodes) > 1 {
		// Followers learn of a commit with the next entry. If this one fails, they learn of it after Raft's commit timeout.
		asked.Go(func() { _, _ = n.Do(ctx, catalogGroup, []fsm.Call{fsm.Noop()}) })
	}

	for _, node := range t.Nodes {
		if !n.alive(node.ID) {
			continue
		}

		asked.Go(func() {
			if _, err := n.net.Call(ctx, node.ID, callCatalogAt, request); err != nil {
				n.log.Warn("a node has not confirmed a change of the catalog", "peer", node.Name, "error", err)
			}
		})
	}
	asked.Wait()
}

func (n *Node) serveCatalogAt(ctx context.Context, _ string, request []byte) ([]byte, error) {
	index, used := binary.Uvarint(request)
	g, ok := n.Group(catalogGroup)
	if used <= 0 || !ok {
		return nil, errors.New("this node has no copy of the catalog")
	}

	if err := g.WaitApplied(ctx, index); err != nil {
		return nil, err
	}
	return nil, n.watchers.NotifyAndWait(ctx)
}

// Status is what a node reports about itself.
type Status struct {
	NodeID    string
	DiskFull  bool // the disk is nearly full
	DiskLow   bool `json:",omitempty"` // it has no space for bulk data
	DiskTight bool `json:",omitempty"` // it has no space for the writes of public clients
	Groups    []shard.Status
	// DiskSpare is how many bytes can be added until the disk is nearly full, or nil if that is unknown.
	DiskSpare *uint64 `json:",omitempty"`
	// CertificateExpiry is the result of Config.CertificateExpiry.
	CertificateExpiry time.Time `json:",omitzero"`
	// CertificateExpired is the result of Config.CertificateExpired.
	CertificateExpired bool   `json:",omitempty"`
	Version            string `json:",omitempty"`
	// Level is the feature level of its build. Builds below fsm.IsolationLevel leave it out.
	Level int `json:",omitempty"`
	// DiskHangs is true while a write to its Raft logs takes so long that it does not lead.
	DiskHangs bool `json:",omitempty"`
	// SyncTime is the usual duration of a sync of its Raft logs.
	SyncTime time.Duration `json:",omitempty"`
	// ClockAhead is how far its clock is ahead of a majority's, or 0 if it is right. ClockDisputed is true if it differs
	// from others and there is no such majority.
	ClockAhead    time.Duration `json:",omitempty"`
	ClockDisputed bool          `json:",omitempty"`
	// Silent says for how long other nodes have not answered it, by their ids.
	Silent   map[string]time.Duration `json:",omitempty"`
	Settings []Setting                `json:",omitempty"`
}

// Setting is a setting on which all nodes must agree.
type Setting struct {
	Name, Value string
	// Accepts has other values that other nodes may have, for example while keys are rotated.
	Accepts []string `json:",omitempty"`
}

// LocalStatus returns the status of this node and its replicas.
func (n *Node) LocalStatus() Status {
	s := n.statusWithoutGroups()
	for _, m := range n.members() {
		s.Groups = append(s.Groups, m.Status())
	}
	return s
}

func (n *Node) statusWithoutGroups() Status {
	s := Status{NodeID: n.ID(), DiskFull: n.full.Load(), DiskLow: n.low.Load(), DiskTight: n.tight.Load(), DiskSpare: n.spare.Load(), Version: n.cfg.Version}
	s.Level = fsm.Level
	s.SyncTime, s.ClockAhead, s.ClockDisputed = n.syncs.Usual(), -n.rightTimeAhead(), n.clockDisputed.Load()
	s.Silent, s.Settings, s.DiskHangs = n.Silent(), n.cfg.Settings, n.diskPending() > diskStall

	if n.cfg.CertificateExpiry != nil {
		s.CertificateExpiry = n.cfg.CertificateExpiry()
	}

	s.CertificateExpired = n.certificateExpired()
	return s
}

func (n *Node) certificateExpired() bool {
	return n.cfg.CertificateExpired != nil && n.cfg.CertificateExpired()
}

// serveStatus answers with the replica of the group in the request, or with all replicas if the request is empty.
func (n *Node) serveStatus(_ context.Context, _ string, request []byte) ([]byte, error) {
	var s Status
	if group, used := binary.Uvarint(request); used <= 0 {
		s = n.LocalStatus()
	} else {
		s = n.statusWithoutGroups()
		if g, ok := n.Group(uint32(group)); ok {
			s.Groups = []shard.Status{g.Status()}
		}
	}

	for i := range s.Groups {
		// Every node is a member of the catalog's group. It is enough that the leader lists all learners.
		if g := &s.Groups[i]; g.Group == catalogGroup && g.Leader != "" && g.Leader != g.ReplicaID {
			g.Members = slices.DeleteFunc(g.Members, func(m shard.Member) bool { return !m.Voter })
		}
	}
	return json.Marshal(s)
}

// nodeStatus asks a node for its status with the replica of one group.
func (n *Node) nodeStatus(ctx context.Context, nodeID string, group uint32) (Status, error) {
	answer, err := n.net.Call(ctx, nodeID, callStatus, binary.AppendUvarint(nil, uint64(group)))
	if err != nil {
		return Status{}, err
	}

	var s Status
	if err := json.Unmarshal(answer, &s); err != nil {
		return Status{}, fmt.Errorf("status of node %s: %w", nodeID, err)
	}
	return s, nil
}

// askReplicas implements shard.Config.Ask.
func (n *Node) askReplicas(ctx context.Context, group uint32, replicaIDs []string) map[string]shard.Status {
	var mu sync.Mutex
	var asked sync.WaitGroup
	statuses := make(map[string]shard.Status)
	for _, id := range replicaIDs {
		node := nodeOf(id)
		asked.Go(func() {
			status, err := n.nodeStatus(ctx, node, group)
			if err != nil {
				return
			}

			for _, s := range status.Groups {
				if s.Group == group && s.ReplicaID == id {
					mu.Lock()
					statuses[id] = s
					mu.Unlock()
				}
			}
		})
	}
	asked.Wait()
	return statuses
}

// ClusterStatus asks all members for their status. Members that do not answer are missing from the result.
func (n *Node) ClusterStatus(ctx context.Context) map[string]Status {
	all := make(map[string]Status)
	for id, answer := range n.callAll(ctx, callStatus, nil) {
		var s Status
		if json.Unmarshal(answer, &s) == nil {
			all[id] = s
		}
	}
	return all
}

// Alive reports whether a node is alive according to gossip.
func (n *Node) Alive(nodeID string) bool { return n.alive(nodeID) }

// Leader returns the node that leads a group, and its term, as far as this node knows.
func (n *Node) Leader(group uint32) (nodeID string, term uint64, ok bool) {
	if g, here := n.Group(group); here {
		if id, term := g.Leader(); id != "" {
			node := nodeOf(id)
			return node, term, true
		}
	}

	lead, ok := n.gossip.Leader(group)
	return lead.NodeID, lead.Term, ok
}

// GossipAddr returns the address that other nodes can use to join.
func (n *Node) GossipAddr() string { return n.gossip.Addr() }
