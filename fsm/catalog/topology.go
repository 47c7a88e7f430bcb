package catalog

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Cluster is the catalog record with the cluster-wide settings and sequence numbers.
type Cluster struct {
	ID       string
	Shards   uint32
	Replicas int
	Created  fsm.Time
	// Epoch is the number of changes to nodes and shards.
	Epoch uint64
	// Revision is the number of changes to policies, assignments, domains and session policies.
	Revision uint64
	// Policies is the highest policy number that was ever used.
	Policies uint32
	// RepairAfter is how long a node may be unreachable before its replicas are replaced, in milliseconds. 0 selects the
	// default, and a negative value disables automatic repair.
	RepairAfter fsm.Millis `json:",omitempty"`
	// Events is the number of events so far, including those that are no longer kept.
	Events uint64 `json:",omitempty"`
	// RestoredSessions is true if sessions were restored from a backup, so that their tokens may carry the id of another cluster.
	RestoredSessions bool `json:",omitempty"`
	// AuditOrigin is the id of the cluster in which the audit log was started, if the log was restored from a backup.
	AuditOrigin string `json:",omitempty"`
	// AutoSplit configures when shards split automatically.
	AutoSplit AutoSplit `json:",omitzero"`
	// LeaderZone is the zone in which leaders should be, or "" for any.
	LeaderZone string `json:",omitempty"`
	// CatalogLeader is the id of the node that an operator has chosen to lead the catalog, or "".
	CatalogLeader string `json:",omitempty"`
}

// Node is a member of the cluster.
type Node struct {
	ID, Name                 string
	GRPC, HTTP, Peer, Gossip string
	Zone                     string `json:",omitempty"`
	State                    NodeState
	Joined                   fsm.Time
	// Key is the node's public key, which identifies it to other nodes. It never changes.
	Key string `json:",omitempty"`
	// Level is the feature level of the node's build; see fsm.Level.
	Level int `json:",omitempty"`
	// NoLeaders is true if the node should lead a Raft group only while no other voter is able to.
	NoLeaders bool `json:",omitempty"`
}

// CheckLevel returns an error if the node's build is too old for a cluster at the given feature level.
func (n *Node) CheckLevel(level int) error {
	if n.Level >= level {
		return nil
	}
	return fsm.Errorf(fsm.Conflict, "the cluster has feature level %d, but node %s has level %d: install the version that the other nodes run", level, n.Name, n.Level)
}

// NodeState is the state of a node in the cluster.
type NodeState string

// States of a node.
const (
	Joining  NodeState = "joining"  // a member without a complete copy of the catalog
	Active   NodeState = "active"   // can have replicas
	Draining NodeState = "draining" // its replicas and votes are moved to other nodes
	Removed  NodeState = "removed"  // no longer a member; it cannot join again
)

// Role is the role of a replica in its Raft group.
type Role string

// Roles.
const (
	Voter   Role = "voter"
	Learner Role = "learner"
	Leaving Role = "leaving" // being removed from its Raft group
	// Gone is only used in SetReplica, where it deletes the record of a replica that has left its Raft group.
	Gone Role = "gone"
)

// Replica is a copy of a shard. Its generation, Gen, is never reused within the shard, so an old replica that comes back
// is not mistaken for a newer one.
type Replica struct {
	Node string
	Gen  uint32
	Role Role
	// Instead is the id of the dead node whose replica this one replaces. That replica must leave the Raft group before this
	// one becomes a voter. Otherwise a group of three would have four voters, one of them dead, and could not tolerate another
	// failure.
	Instead string `json:",omitempty"`
}

// ID returns the replica's id in its Raft group.
func (r Replica) ID() string { return ReplicaID(r.Node, r.Gen) }

// ReplicaID returns the id of a replica in its Raft group.
func ReplicaID(node string, gen uint32) string { return fmt.Sprintf("%s/%d", node, gen) }

// NodeOf returns the id of the node that hosts a replica.
func NodeOf(replicaID string) string {
	node, _, _ := strings.Cut(replicaID, "/")
	return node
}

// Shard is a range of hash slots with its replicas.
type Shard struct {
	ID          uint32
	First, Last uint16
	// Epoch increases with each change of the record. A change must specify the epoch that it is based on (compare-and-swap).
	Epoch    uint64
	Gens     uint32 // highest Gen that was ever used
	Replicas []Replica
	// Parent is the shard from which this one was split off, or 0. Split is the split under way, or nil.
	Parent uint32 `json:",omitempty"`
	Split  *Split `json:",omitempty"`
	// Leader is the id of the node that an operator has chosen to lead the shard, or "".
	Leader string `json:",omitempty"`
}

// ReplicaOn returns the shard's replica on the node with the given id.
func (s *Shard) ReplicaOn(node string) (Replica, bool) {
	for _, r := range s.Replicas {
		if r.Node == node {
			return r, true
		}
	}
	return Replica{}, false
}

// Step is one planned change of a shard's replicas.
type Step struct {
	Shard uint32
	Epoch uint64 // the shard's epoch when the step was planned
	Node  string // id of the node that gains or loses a replica
	// Remove is true if the node's replica is removed, and false if a replica is added to the node.
	Remove bool
	// Replaces is the dead node whose replica is replaced, if there is one.
	Replaces string
	Reason   string
}

// NumSlots is the number of hash slots.
const NumSlots = 1 << 16

// MaxShards is the maximum number of shards in a cluster.
const MaxShards = 1024

// SplitSlots divides all slots evenly among n shards and returns the range of shard i, counted from 0.
func SplitSlots(i, n uint32) (first, last uint16) {
	return uint16(uint64(i) * NumSlots / uint64(n)), uint16(uint64(i+1)*NumSlots/uint64(n) - 1)
}

// Bootstrap creates a cluster with one node, which has all shards.
type Bootstrap struct {
	ClusterID string
	Shards    uint32
	Replicas  int
	Node      Node
}

func bootstrap(tx *fsm.Tx, req *Body[Bootstrap]) (Body[Cluster], error) {
	old, found, err := get[Cluster](tx, []byte(keyCluster))
	if err != nil {
		return Body[Cluster]{}, err
	}

	if found {
		if old.ID == req.V.ClusterID {
			return Body[Cluster]{old}, nil
		}
		return Body[Cluster]{}, fsm.Errorf(fsm.Conflict, "this is cluster %s already", old.ID)
	}

	c := Cluster{ID: req.V.ClusterID, Shards: req.V.Shards, Replicas: req.V.Replicas, Created: tx.Now(), Epoch: 1}
	if c.ID == "" || c.Shards < 1 || c.Shards > MaxShards || c.Replicas < 1 || req.V.Node.ID == "" {
		return Body[Cluster]{}, fsm.Errorf(fsm.Invalid, "a cluster needs an id, 1 to %d shards, replicas and a node", MaxShards)
	}

	set(tx, []byte(keyCluster), c)
	node := req.V.Node
	node.State, node.Joined = Active, tx.Now()
	set(tx, []byte(prefixNode+node.ID), node)

	for i := range c.Shards {
		s := Shard{ID: i + 1, Epoch: 1, Gens: 1, Replicas: []Replica{{Node: node.ID, Gen: 1, Role: Voter}}}
		s.First, s.Last = SplitSlots(i, c.Shards)
		set(tx, numberedKey(prefixShard, s.ID), s)
	}
	return Body[Cluster]{c}, nil
}

// cluster returns the cluster record.
func cluster(tx *fsm.Tx) (Cluster, error) {
	c, found, err := get[Cluster](tx, []byte(keyCluster))
	if err == nil && !found {
		err = fsm.Errorf(fsm.NotFound, "the cluster is not set up yet")
	}
	return c, err
}

// putNode adds a node to the cluster or updates its addresses.
func putNode(tx *fsm.Tx, req *Body[Node]) (Body[Cluster], error) {
	c, err := cluster(tx)
	if err != nil {
		return Body[Cluster]{}, err
	}

	n := req.V
	if n.ID == "" || n.Peer == "" {
		return Body[Cluster]{}, fsm.Errorf(fsm.Invalid, "a node needs an id and an address")
	}

	// The cluster's feature level must never decrease. A node below that level could not even apply this entry.
	if err := n.CheckLevel(tx.Level()); err != nil {
		return Body[Cluster]{}, err
	}

	old, found, err := get[Node](tx, []byte(prefixNode+n.ID))
	switch {
	case err != nil:
		return Body[Cluster]{}, err
	case found && old.State == Removed:
		return Body[Cluster]{}, fsm.Errorf(fsm.Conflict, "node %s was removed; start it with an empty data directory", n.ID)
	case found && old.Key != n.Key:
		return Body[Cluster]{}, fsm.Errorf(fsm.Conflict, "node %s is known by another key", n.ID)
	case found:
		n.State = old.State
		n.Joined = old.Joined
		n.NoLeaders = old.NoLeaders
	default:
		n.State, n.Joined = Joining, tx.Now()
	}

	if n.Name != old.Name {
		if err := checkNodeName(tx, n); err != nil {
			return Body[Cluster]{}, err
		}
	}

	if n == old {
		return Body[Cluster]{c}, nil
	}
	if !found {
		recordEvent(tx, &c, Event{Node: n.ID, What: "node joins", Reason: "it asked to"})
	}

	c.Epoch++
	set(tx, []byte(keyCluster), c)
	set(tx, []byte(prefixNode+n.ID), n)
	return Body[Cluster]{c}, nil
}

// checkNodeName returns a conflict if another member has the node's name.
func checkNodeName(tx *fsm.Tx, n Node) error {
	nodes, err := under[Node](tx, prefixNode)
	if err != nil {
		return err
	}

	for _, other := range nodes {
		if other.ID != n.ID && other.Name == n.Name && other.State != Removed {
			return fsm.Errorf(fsm.Conflict, "the name %s belongs to member %s: choose another --name, or remove that node first", n.Name, other.ID)
		}
	}
	return nil
}

// AddReplica adds a replica to a shard. It starts as a learner.
type AddReplica struct {
	Shard uint32
	Epoch uint64 // epoch of the shard on which the change is based
	Node  string
	// Instead is the dead node whose replica the new one replaces; see Replica.
	Instead string `json:",omitempty"`
	// Reason is recorded with the event.
	Reason string `json:",omitempty"`
}

func addReplica(tx *fsm.Tx, req *Body[AddReplica]) (Body[Shard], error) {
	s, err := shardForUpdate(tx, req.V.Shard, req.V.Epoch)
	if err != nil {
		return Body[Shard]{}, err
	}

	n, found, err := get[Node](tx, []byte(prefixNode+req.V.Node))
	if err != nil {
		return Body[Shard]{}, err
	}
	if !found || n.State != Active {
		return Body[Shard]{}, fsm.Errorf(fsm.Conflict, "node %s takes no replicas", req.V.Node)
	}
	if slices.ContainsFunc(s.Replicas, func(r Replica) bool { return r.Node == n.ID }) {
		return Body[Shard]{}, fsm.Errorf(fsm.Conflict, "node %s has a replica of shard %d already", n.ID, s.ID)
	}

	s.Gens++
	s.Replicas = append(s.Replicas, Replica{Node: n.ID, Gen: s.Gens, Role: Learner, Instead: req.V.Instead})
	return putShard(tx, s, Event{Node: n.ID, What: "replica added", Reason: req.V.Reason})
}

// SetReplica records the current or intended role of a replica in its Raft group.
type SetReplica struct {
	Shard uint32
	Epoch uint64
	Node  string
	Role  Role
	// Reason is recorded with the event.
	Reason string `json:",omitempty"`
}

func setReplica(tx *fsm.Tx, req *Body[SetReplica]) (Body[Shard], error) {
	s, err := shardForUpdate(tx, req.V.Shard, req.V.Epoch)
	if err != nil {
		return Body[Shard]{}, err
	}

	i := slices.IndexFunc(s.Replicas, func(r Replica) bool { return r.Node == req.V.Node })
	if i < 0 {
		return Body[Shard]{}, fsm.Errorf(fsm.NotFound, "shard %d has no replica on node %s", s.ID, req.V.Node)
	}

	switch req.V.Role {
	case Voter, Learner, Leaving:
		s.Replicas[i].Role = req.V.Role
		s.Replicas[i].Instead = ""
	case Gone:
		if len(s.Replicas) == 1 {
			return Body[Shard]{}, fsm.Errorf(fsm.Conflict, "node %s has the only replica of shard %d", req.V.Node, s.ID)
		}
		s.Replicas = slices.Delete(s.Replicas, i, i+1)
		if s.Leader == req.V.Node {
			s.Leader = ""
		}
	default:
		return Body[Shard]{}, fsm.Errorf(fsm.Invalid, "a replica cannot be %+q", req.V.Role)
	}

	return putShard(tx, s, Event{Node: req.V.Node, What: "replica " + string(req.V.Role), Reason: req.V.Reason})
}

// shardForUpdate returns a shard that is about to be changed. It returns a conflict if the shard is being split or is no
// longer at the given epoch.
func shardForUpdate(tx *fsm.Tx, id uint32, epoch uint64) (Shard, error) {
	s, found, err := get[Shard](tx, numberedKey(prefixShard, id))
	switch {
	case err != nil:
		return s, err
	case !found:
		return s, fsm.Errorf(fsm.NotFound, "no shard %d", id)
	case s.Split != nil:
		return s, fsm.Errorf(fsm.Conflict, "shard %d is being split: try again later", id)
	case s.Epoch != epoch:
		return s, fsm.Errorf(fsm.Conflict, "shard %d is at epoch %d, not %d: plan again", id, s.Epoch, epoch)
	}
	return s, nil
}

// putShard stores a changed shard and increments the epochs of the shard and the cluster. It records e only if e.Reason is
// set.
func putShard(tx *fsm.Tx, s Shard, e Event) (Body[Shard], error) {
	c, err := cluster(tx)
	if err != nil {
		return Body[Shard]{}, err
	}

	if e.Reason != "" {
		e.Shard = s.ID
		recordEvent(tx, &c, e)
	}

	c.Epoch++
	s.Epoch++
	set(tx, []byte(keyCluster), c)
	set(tx, numberedKey(prefixShard, s.ID), s)
	return Body[Shard]{s}, nil
}

// Topology is the cluster with its nodes, ordered by id, and its shards, ordered by number. After a split, the shards are
// no longer in slot order, and their numbers can have temporary gaps.
type Topology struct {
	Cluster Cluster
	Nodes   []Node
	Shards  []Shard

	// nodeRows and shardRows hold the encoded records of Nodes and Shards, so that ReadTopology can detect unchanged ones.
	nodeRows, shardRows [][]byte
}

// Node returns the node with the given id.
func (t *Topology) Node(id string) (Node, bool) {
	for i := range t.Nodes {
		if t.Nodes[i].ID == id {
			return t.Nodes[i], true
		}
	}
	return Node{}, false
}

// NodeName returns the name of a node, or its id if the name is unknown. t may be nil.
func (t *Topology) NodeName(id string) string {
	if t == nil {
		return id
	}
	n, _ := t.Node(id)
	return cmp.Or(n.Name, id)
}

// Members returns a copy of the nodes that were not removed.
func (t *Topology) Members() []Node {
	return slices.DeleteFunc(slices.Clone(t.Nodes), func(n Node) bool { return n.State == Removed })
}

// Shard returns the shard with the given id.
func (t *Topology) Shard(id uint32) (Shard, bool) {
	for i := range t.Shards {
		if t.Shards[i].ID == id {
			return t.Shards[i], true
		}
	}
	return Shard{}, false
}

// HasShard reports whether the shard exists.
func (t *Topology) HasShard(id uint32) bool {
	_, ok := t.Shard(id)
	return ok
}

// Level returns the lowest feature level of all members.
func (t *Topology) Level() int {
	level := fsm.Level
	for i := range t.Nodes {
		if n := &t.Nodes[i]; n.State != Removed {
			level = min(level, n.Level)
		}
	}
	return level
}

// ReadTopology reads the topology. r is a view of the catalog's keys. found is false before the bootstrap. known is an earlier
// result, or nil. Nodes and shards that have not changed since then are reused instead of decoded again, which matters because
// every node reads the topology after every change. The result therefore shares memory with known, and neither may be modified.
func ReadTopology(r kv.Reader, known *Topology) (t Topology, found bool, err error) {
	if t.Cluster, found, err = get[Cluster](r, []byte(keyCluster)); err != nil || !found {
		return t, found, err
	}

	if known == nil {
		known = &Topology{}
	} else if known.Cluster.ID == t.Cluster.ID && known.Cluster.Epoch == t.Cluster.Epoch {
		t.Nodes = known.Nodes
		t.nodeRows = known.nodeRows
		t.Shards = known.Shards
		t.shardRows = known.shardRows
		return t, true, nil
	}

	if t.Nodes, t.nodeRows, err = readRecords(r, prefixNode, known.Nodes, known.nodeRows); err != nil {
		return t, false, err
	}

	t.Shards, t.shardRows, err = readRecords(r, prefixShard, known.Shards, known.shardRows)
	return t, err == nil, err
}

// readRecords returns the records under a prefix, both decoded and encoded. old and oldRows are an earlier result: a row
// that equals oldRows at the same position is not decoded again.
func readRecords[T any](r kv.Reader, prefix string, old []T, oldRows [][]byte) (records []T, rows [][]byte, err error) {
	it, err := r.Iter([]byte(prefix), prefixEnd([]byte(prefix)))
	if err != nil {
		return nil, nil, fmt.Errorf("read catalog: %w", err)
	}
	defer it.Close()

	records, rows = slices.Grow(records, len(old)), slices.Grow(rows, len(old))
	for i := 0; it.Next(); i++ {
		if i < len(oldRows) && bytes.Equal(oldRows[i], it.Value()) {
			records, rows = append(records, old[i]), append(rows, oldRows[i])
			continue
		}

		v, err := Decode[T](it.Value())
		if err != nil {
			return nil, nil, err
		}
		records, rows = append(records, v), append(rows, bytes.Clone(it.Value()))
	}

	return records, rows, it.Err()
}

func topology(v *fsm.View, _ *Body[Empty]) (Body[Topology], error) {
	t, _, err := ReadTopology(v, nil)
	return Body[Topology]{t}, err
}
