package serve

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// CatalogGroup is the ID of the catalog's Raft group. Shard IDs start at 1.
const CatalogGroup = 0

// Node is a data type's interface to the cluster. Package node implements it.
//
// Do, Propose and Query send their calls to the group's leader, on whichever node it is, and forward calls whose slots
// have moved in a split (see Router). Their errors wrap those of package fsm. A nil error does not mean that the calls
// succeeded: check the outcome and each result, for example with SingleResult.
type Node interface {
	// ShardOf returns the group for a routing key. ok is false until the topology is known.
	ShardOf(routingKey string) (group uint32, ok bool)
	// Do executes commands in a group, together and in order. Calling it again executes them again; use a Caller for
	// commands that must be deduplicated when a client retries.
	Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error)
	// Now returns the current time for computing the deadline of a frame in a group.
	Now(group uint32) fsm.Time
	// Propose executes a frame, which the group deduplicates by its client ID and sequence number.
	Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error)
	// Query runs linearizable queries. It returns one result per call, and the log position of the state that it read.
	Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	// Catalog executes a catalog command and then waits, like AwaitCatalogPropagation, until all live nodes have applied it.
	Catalog(ctx context.Context, call fsm.Call) ([]byte, error)
	// AwaitCatalogPropagation waits until all live nodes have applied the catalog entry with the given index, or until a short
	// timeout expires. Catalog already includes this wait; use this method for a command that was proposed through Do or Propose.
	AwaitCatalogPropagation(ctx context.Context, index uint64)
	// CatalogView returns a view of this node's replica of the catalog, which may be stale. The caller must close it.
	CatalogView() kv.View
	// WatchCatalog calls f after this node's replica of the catalog changes, until stop is called. Calls do not
	// overlap, and several changes may be coalesced into one call.
	WatchCatalog(f func()) (stop func())
	// SyncCatalog makes the state that CatalogView has returned so far durable on this node.
	SyncCatalog() error
	// JoinSecret returns a secret that all members share. It is only valid once Topology is known. Use it to derive keys.
	JoinSecret() string
	// CatalogStatus reports whether this node's replica of the catalog has caught up to the entry that added the node
	// to the cluster, and whether the catalog currently has a leader.
	CatalogStatus() (complete, hasLeader bool)
	// Topology returns the cluster's topology as known to this node, or nil if it is not known yet.
	Topology() *catalog.Topology
	// PublicWritesPaused reports whether the disks are too full for new data from public clients; see CheckPublicWrite.
	PublicWritesPaused() bool
	// CatchUp waits until Topology reflects every split of the group that took effect before the call.
	CatchUp(ctx context.Context, group uint32) error
	// Leader returns the node that leads a group.
	Leader(group uint32) (nodeID string, term uint64, ok bool)
	// Replica returns this node's replica of a group, if it has one. Frames that an SDK sends directly to the leader
	// are executed through it.
	Replica(group uint32) (Replica, bool)
	// Gather sends a request to all members, including this node, and returns their responses by node ID (scatter-gather). It
	// is for state that is not replicated. Members that fail, time out or have no handler for the topic are missing from the
	// result.
	Gather(ctx context.Context, topic string, request []byte) map[string][]byte
	// Broadcast sends a request on a topic to all members that are not known to be dead, and reports whether all of them
	// responded.
	Broadcast(ctx context.Context, topic string, request []byte) bool
	// CallAny returns the response of any one other member to a request on a topic. It works before the topology is known.
	CallAny(ctx context.Context, topic string, request []byte) (response []byte, ok bool)
	// HandleGather registers the handler for Gather, Broadcast and CallAny requests on a topic. Topics start with the
	// name of the data type.
	HandleGather(topic string, handler func(request []byte) ([]byte, error))
	// CallLeader sends a request to the node that leads a group. It retries after fsm.ErrNotLeader and after a leader
	// change until ctx is done, so the handler may run more than once. longPoll means that a slow response is expected.
	CallLeader(ctx context.Context, group uint32, topic string, request []byte, longPoll bool) ([]byte, error)
	// HandleLeader registers the handler for CallLeader requests on a topic.
	HandleLeader(topic string, handler func(ctx context.Context, group uint32, request []byte) ([]byte, error))
}

// Replica is the replica of a group on this node.
type Replica interface {
	// IsLeader reports whether this replica believes that it is the group's leader.
	IsLeader() bool
	// Applied returns the position of the replica in its log.
	Applied() fsm.Applied
	// Now returns the current time of the leader.
	Now() fsm.Time
	// Overloaded reports whether a new frame would queue for too long and should be rejected (load shedding).
	Overloaded() bool
	// LowOnSpace reports whether the group rejects bulk data because its disks are low on space.
	LowOnSpace() bool
	// ProposeAsync proposes a frame. Unless it returns an error, it calls done exactly once with the outcome. done must
	// not block. The caller must not modify the frame until done is called, and may reuse it afterwards. ctx is only
	// used for tracing.
	ProposeAsync(ctx context.Context, f *fsm.Frame, done func(fsm.FrameOutcome, error)) error
	// Watch calls f, in log order, for each log entry with events that is applied from now on. f must not block. An
	// entry's events are delivered before a Query can observe its effects. A call of f with no events means that some events
	// were missed.
	Watch(f func(index uint64, at fsm.Time, events []fsm.Event)) (stop func())
	// Query runs linearizable queries. The replica must be the leader.
	Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	// QueryAsync is like Query for point lookups, but passes the results to done, which must not block. If it returns true, it calls done
	// exactly once, within seconds. If it returns false, the caller must use Query. ctx is only used for tracing.
	QueryAsync(ctx context.Context, calls []fsm.Call, done func([]fsm.Result, fsm.Applied, error)) bool
	// ReadLocal runs queries against this replica's applied state, which may be stale. It contacts no other node.
	ReadLocal(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
}

// ClockOf returns the clock with which a test skips time on a node. It is nil for all other nodes.
func ClockOf(n Node) *timeskip.Clock {
	if skipper, ok := n.(interface{ SkipClock() *timeskip.Clock }); ok {
		return skipper.SkipClock()
	}
	return nil
}

// PacerOf returns the pacer with which a node slows down its background work while calls are slow. It is nil for a fake node.
func PacerOf(n Node) *sleep.Pacer {
	if paced, ok := n.(interface{ Pacer() *sleep.Pacer }); ok {
		return paced.Pacer()
	}
	return nil
}

// Now returns the time on the clock from which a node derives shard time. Use it instead of time.Now for a time that is stored, or
// compared with a stored time or with shard time: it is corrected if the node's clock is wrong, and tests can set or skip it. Timeouts,
// caches and anything that other systems check use time.Now.
func Now(n Node) time.Time {
	if clock, ok := n.(interface{ DataTime() time.Time }); ok {
		return clock.DataTime()
	}
	return ClockOf(n).Now()
}

// AwaitCatalog waits until this node has applied all catalog changes that were committed before the call. A node that
// has just started may accept requests and lead shards while its catalog is still behind.
func AwaitCatalog(ctx context.Context, n Node) error {
	local, ok := n.Replica(CatalogGroup)
	if !ok {
		return nil
	}

	_, leader, err := n.Query(ctx, CatalogGroup, []fsm.Call{{Op: fsm.OpSplitState}})
	for err == nil && local.Applied().Index < leader.Index {
		err = sleep.For(ctx, 10*time.Millisecond)
	}
	return err
}

// AllHaveLevel reports whether all members of the cluster have at least the given feature level.
func AllHaveLevel(n Node, level int) bool {
	t := n.Topology()
	return t != nil && t.Level() >= level
}

// IsPublic reports whether ctx belongs to a request from a public client: one without a credential, or with a
// credential that anyone can obtain.
func IsPublic(ctx context.Context) bool {
	if p := access.From(ctx); p != nil {
		return p.Public
	}

	// The node's background work has no principal either, but unlike a request it has no memory reservation, and so no public account.
	return budget.FromContext(ctx).Account().Public
}

var errPublicWrite = fmt.Errorf("writes without an API key are paused: %w", fsm.ErrDiskFull)

// CheckPublicWrite returns fsm.ErrDiskFull if the request comes from a public client and the remaining disk space is
// reserved for clients with an API key. Node.Do and Node.Propose already check this, so it is only needed if a command
// is proposed with a context other than the request's.
func CheckPublicWrite(ctx context.Context, n Node) error {
	if n.PublicWritesPaused() && IsPublic(ctx) {
		return errPublicWrite
	}
	return nil
}

// CheckPublicWrite returns fsm.ErrDiskFull for a public client's command in a frame, if the remaining disk space is reserved
// for clients with an API key. No-ops and essential commands are always allowed.
func (ops *Operations) CheckPublicWrite(ctx context.Context, c fsm.Call) error {
	err := CheckPublicWrite(ctx, ops.table.node)
	if err == nil {
		return nil
	}

	isEssential := func(op fsm.Op) bool { return op.Number == c.Op && op.IsEssential() }
	if c.Op == 0 || slices.ContainsFunc(ops.state.Ops, isEssential) {
		return nil
	}
	return err
}

// ShardAt returns the shard that owns a slot according to the node's topology, or ErrNoTopology.
func ShardAt(n Groups, slot uint16) (group uint32, err error) {
	shard, err := ShardIn(n.Topology(), slot)
	if err != nil {
		return 0, err
	}
	return shard.ID, nil
}

// ShardIn returns the shard that owns a slot in t. Use it instead of ShardAt for lookups that must agree with each other during a
// split. It returns ErrNoTopology if t is nil or has no such shard.
func ShardIn(t *catalog.Topology, slot uint16) (*catalog.Shard, error) {
	for i := 0; t != nil && i < len(t.Shards); i++ {
		if t.Shards[i].Slots().Has(slot) {
			return &t.Shards[i], nil
		}
	}
	return nil, ErrNoTopology
}

// GatherEach sends a request to all members (see Node.Gather), and passes each response to handle with the name of its node. It
// returns the sorted names of the members that did not respond, or whose response handle rejected. The topology must be known.
func GatherEach(ctx context.Context, n Node, topic string, request []byte, handle func(node string, resp []byte) error) (missing []string) {
	members := n.Topology().Members()
	responses := n.Gather(ctx, topic, request)
	for _, member := range members {
		name := cmp.Or(member.Name, member.ID)
		if resp, ok := responses[member.ID]; !ok || handle(name, resp) != nil {
			missing = append(missing, name)
		}
	}

	slices.Sort(missing)
	return missing
}
