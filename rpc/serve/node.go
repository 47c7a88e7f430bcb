// Package serve connects the interfaces of a node (gRPC, REST and the frames of SDKs) with its data types. It defines
// how a data type declares its operations, and executes them.
package serve

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// CatalogGroup is the number of the catalog's Raft group. Shards have the numbers from 1.
const CatalogGroup = 0

// Node is the node on which a data type runs. Do, Propose and Query return errors that wrap the errors of
// package fsm. They forward calls whose slots have moved; see Router.
type Node interface {
	// ShardOf returns the group for a routing key. ok is false until the topology is known.
	ShardOf(routingKey string) (group uint32, ok bool)
	// Do executes calls in one step of a group. It finds the group's leader.
	Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error)
	// Now returns the current time for computing deadlines in a group.
	Now(group uint32) fsm.Time
	// Propose executes a frame. It finds the group's leader.
	Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error)
	// Query answers queries linearizably. It finds the group's leader.
	Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	// Catalog executes a catalog command and waits until all live nodes have applied it.
	Catalog(ctx context.Context, call fsm.Call) ([]byte, error)
	// SpreadCatalog is the second half of Catalog, for a command that was proposed in another way. index is its entry.
	SpreadCatalog(ctx context.Context, index uint64)
	CatalogView() kv.View
	WatchCatalog(f func()) (stop func())
	// SyncCatalog makes what CatalogView has returned so far survive a power cut.
	SyncCatalog() error
	// JoinSecret returns a secret that all members share. It is only valid once Topology is known. Use it to derive keys.
	JoinSecret() string
	// CatalogStatus reports whether this node's catalog has reached the entry with which the node joined, and whether it
	// has a leader now.
	CatalogStatus() (complete, led bool)
	// Topology returns the cluster's topology as known to this node, or nil if it is not known yet.
	Topology() *catalog.Topology
	// PublicWritesPaused reports whether the disks are too full for new data from public clients; see CheckPublicWrite.
	PublicWritesPaused() bool
	// CatchUp waits until Topology shows all splits of a group that took effect before the call.
	CatchUp(ctx context.Context, group uint32) error
	// Leader returns the node that leads a group.
	Leader(group uint32) (nodeID string, term uint64, ok bool)
	// Replica returns this node's replica of a group. Frames that reach the leader directly use it.
	Replica(group uint32) (Replica, bool)
	// Gather sends a request to all members, including this node, and returns their answers by node id. It is for state
	// that is not replicated. Members that fail, are slow or do not know the topic are missing from the result.
	Gather(ctx context.Context, topic string, request []byte) map[string][]byte
	// Broadcast is like Gather, but leaves out members that are known to be dead. It reports whether all others answered.
	Broadcast(ctx context.Context, topic string, request []byte) bool
	// AskAny is like Gather, but returns the answer of one other member. It works before the topology is known.
	AskAny(ctx context.Context, topic string, request []byte) (answer []byte, ok bool)
	// HandleGather sets the function that answers requests for a topic. Topics start with the name of the data type.
	HandleGather(topic string, answer func(request []byte) ([]byte, error))
	// AskLeader sends a request to the node that leads a group. The request is repeated after
	// fsm.ErrNotLeader and when the leader changes, until ctx ends. longPoll means that a late answer is normal.
	AskLeader(ctx context.Context, group uint32, topic string, request []byte, longPoll bool) ([]byte, error)
	// HandleLeader sets the function that answers AskLeader for a topic.
	HandleLeader(topic string, answer func(ctx context.Context, group uint32, request []byte) ([]byte, error))
}

// Replica is the replica of a group on this node.
type Replica interface {
	IsLeader() bool
	// Applied returns the position of the replica in its log.
	Applied() fsm.Applied
	// Now returns the current time of the leader.
	Now() fsm.Time
	// Overloaded reports whether a new frame would have to wait too long and should be refused.
	Overloaded() bool
	// LowOnSpace reports whether the group rejects bulk data because its disks are low on space.
	LowOnSpace() bool
	// ProposeAsync executes a frame and then calls done once, unless it returns an error. done must not block. The
	// frame must not change until done is called. After that, the replica no longer uses it. ctx is only used for tracing.
	ProposeAsync(ctx context.Context, f *fsm.Frame, done func(fsm.FrameOutcome, error)) error
	// Watch calls f for each entry with events that is applied from now on, in order. f must not block. Events of an
	// entry are reported before a Query can see its effects. A call without events means that some were missed.
	Watch(f func(index uint64, at fsm.Time, events []fsm.Event)) (stop func())
	// Query answers queries linearizably if this replica is the leader.
	Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	// ReadLocal answers queries from what this replica has applied, which may be stale. It asks no other node.
	ReadLocal(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
}

// AwaitCatalog waits until this node has all changes of the catalog from before the call. A node that has just started may
// take requests and lead shards before that.
func AwaitCatalog(ctx context.Context, n Node) error {
	own, here := n.Replica(CatalogGroup)
	if !here {
		return nil
	}

	_, leader, err := n.Query(ctx, CatalogGroup, []fsm.Call{{Op: fsm.OpHalf}})
	for err == nil && own.Applied().Index < leader.Index {
		err = sleep.For(ctx, 10*time.Millisecond)
	}
	return err
}

// AllHaveLevel reports whether all members of the cluster have at least the given feature level.
func AllHaveLevel(n Node, level int) bool {
	t := n.Topology()
	return t != nil && t.Level() >= level
}

// IsPublic reports whether ctx belongs to the request of a client without a credential, or with one that anyone can obtain.
func IsPublic(ctx context.Context) bool {
	if p := access.From(ctx); p != nil {
		return p.Public
	}
	return budget.From(ctx).Account().Public // the node's own work has no principal either, but also no claim
}

var errPublicWrite = fmt.Errorf("writes without an API key are paused: %w", fsm.ErrDiskFull)

// CheckPublicWrite returns an fsm.ErrDiskFull if the client of ctx is public, and the remaining disk space is reserved for clients
// with a key. Node.Do and Node.Propose apply it, so it is only needed where a command leaves the context of its request.
func CheckPublicWrite(ctx context.Context, n Node) error {
	if n.PublicWritesPaused() && IsPublic(ctx) {
		return errPublicWrite
	}
	return nil
}

// CheckPublicWrite is like the function of that name, for a command of this data type in a frame. Essential commands pass.
func (f *Operations) CheckPublicWrite(ctx context.Context, c fsm.Call) error {
	err := CheckPublicWrite(ctx, f.table.node)
	isEssential := func(op fsm.Op) bool { return op.Number == c.Op && op.IsEssential() }
	if err == nil || c.Op == 0 || slices.ContainsFunc(f.state.Ops, isEssential) {
		return nil
	}
	return err
}

// HasShard reports whether the shard exists.
func HasShard(t *catalog.Topology, group uint32) bool {
	return slices.ContainsFunc(t.Shards, func(s catalog.Shard) bool { return s.ID == group })
}

// ShardAt returns the shard of a hash slot.
func ShardAt(n Groups, slot uint16) (group uint32, err error) { return shardAt(n.Topology(), slot) }

func shardAt(t *catalog.Topology, slot uint16) (group uint32, err error) {
	if t != nil {
		for i := range t.Shards {
			if x := &t.Shards[i]; slot >= x.First && slot <= x.Last {
				return x.ID, nil
			}
		}
	}
	return 0, ErrNoTopology
}
