// Package servetest runs data types in an in-memory cluster with one node, for tests.
package servetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/catalog/catalogtest"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc"
	"github.com/holdfastdb/holdfast/rpc/operations/cluster"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Cluster is an in-memory node with its services. Each shard is a state machine without Raft. Shard time is simply
// time.Now, which is virtual under synctest.
type Cluster struct {
	cluster.Node
	Server          *rpc.Server
	Metrics         *rpc.Metrics
	Conn            serve.Local  // connection to the services
	Logs            bytes.Buffer // log output of the services
	Shards          map[uint32]*Shard
	InitialTopology *catalog.Topology // topology at the start

	QueryCount atomic.Int64 // number of queries to all shards
	// DiskFull makes all shards reject non-essential commands, as they do when disks are nearly full.
	DiskFull atomic.Bool
	// DiskLow makes all replicas report that they are low on disk space.
	DiskLow atomic.Bool
	// UnownedRecords counts the idempotency records that shards were asked to store without an owner; see fsm.Frame.
	UnownedRecords atomic.Int64

	t      testing.TB
	types  []serve.Type
	topics sync.Map // handlers registered with HandleGather and HandleLeader, by topic

	shards      sync.Map // copy of Shards that is safe to read during a split
	topology    atomic.Pointer[catalog.Topology]
	hook        atomic.Pointer[stepHook]
	hideCatalog atomic.Bool

	mu              sync.Mutex
	catalog         *catalogtest.Shard
	catalogWatchers map[*func()]bool // callbacks of WatchCatalog
}

// Shard is a shard of a Cluster. The cluster's mutex protects its fields.
type Shard struct {
	*Cluster
	ID       uint32
	parent   uint32
	slots    fsm.SlotRange
	registry *fsm.Registry
	Store    *catalogtest.MemoryStore
	Machine  *fsm.Machine
	watchers map[*func(uint64, fsm.Time, []fsm.Event)]bool
	// Fault is the failure to inject into the next proposed frame. It is then reset to None.
	Fault Fault
	// Follower means that the node is not the leader of the shard.
	Follower bool
	// Leaderless simulates a shard without a leader: commands block until their contexts are done.
	Leaderless atomic.Bool
	// Unreadable means that queries fail at once.
	Unreadable atomic.Bool
	// Entries is the number of log entries.
	Entries       int
	commandCounts map[uint8]int // number of commands, by operation
}

// FailNext injects a failure into the next proposed frame. Unlike assigning to Fault, it is safe while other goroutines send
// commands.
func (s *Shard) FailNext(f Fault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Fault = f
}

// Fault is a failure that a test can inject into a proposal.
type Fault int

// Faults.
const (
	None         Fault = iota
	Rejected           // not executed; the caller gets ErrOverloaded
	Lost               // not executed; the caller gets ErrOutcomeUnknown
	ResponseLost       // executed; the caller gets ErrOutcomeUnknown
	DiskFull           // not executed; the caller gets ErrDiskFull
)

// Shards is the number of shards in a cluster created by New.
const Shards = 3

// New starts a cluster with the given data types. The test must call Close.
func New(t testing.TB, keys fieldcrypt.AEAD, types ...serve.Type) *Cluster {
	t.Helper()
	return WithShards(t, Shards, keys, types...)
}

// WithShards is like New, but with the given number of shards.
func WithShards(t testing.TB, shards uint32, keys fieldcrypt.AEAD, types ...serve.Type) *Cluster {
	t.Helper()
	states, inCatalog := serve.StateMachines(types)
	c := &Cluster{t: t, types: types, catalog: catalogtest.New(t, append(inCatalog, catalog.Type(serve.Types(types).SettingOwners()...))...), catalogWatchers: make(map[*func()]bool), Shards: make(map[uint32]*Shard)}
	c.catalog.OpenOnce, c.catalog.Now = true, Now()

	if r := c.catalog.Do(catalog.Call(catalog.OpBootstrap, catalog.Bootstrap{ClusterID: "small", Shards: shards, Replicas: 1, Node: catalog.Node{ID: "n1", Level: fsm.Level}})); r.Err() != nil {
		t.Fatal(r.Err())
	}

	view := c.catalog.View()
	topology, found, err := catalog.ReadTopology(catalog.View(view), nil)
	if err != nil || !found {
		t.Fatal(found, err)
	}

	c.InitialTopology = &topology
	registry, err := fsm.New(states...)
	if err != nil {
		t.Fatal(err)
	}

	for _, s := range topology.Shards {
		c.addShard(s.ID, fsm.SlotRange{First: s.First, Last: s.Last}, registry, new(catalogtest.MemoryStore))
	}

	log := slog.New(slog.NewTextHandler(&c.Logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
	c.Metrics = rpc.NewMetrics()

	c.Server = rpc.New(rpc.Options{Types: types, Metrics: c.Metrics, Keys: keys, Log: log, Hosts: []string{"example.com"}}) // httptest uses this host
	if err = c.Server.Open(c); err != nil {
		t.Fatal(err)
	}

	if c.Conn, err = c.Server.Local(); err != nil {
		t.Fatal(err)
	}

	c.Conn.Default = access.Unrestricted(access.LocalName)
	return c
}

func (c *Cluster) addShard(id uint32, slots fsm.SlotRange, registry *fsm.Registry, store *catalogtest.MemoryStore) {
	machine, err := fsm.Open(registry, store)
	if err != nil {
		c.t.Fatal(err)
	}

	c.Shards[id] = &Shard{
		Cluster: c, ID: id, slots: slots, registry: registry, Store: store, Machine: machine,
		commandCounts: make(map[uint8]int), watchers: make(map[*func(uint64, fsm.Time, []fsm.Event)]bool),
	}

	c.shards.Store(id, c.Shards[id])
}

// SetCatalogLevel sets the feature level of the catalog's next log entries. The members keep their level.
func (c *Cluster) SetCatalogLevel(level int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.catalog.Level = level
}

// Close stops the services.
func (c *Cluster) Close() { c.Server.Close(context.Background()) }

func (c *Cluster) Serving() error { return nil }

func (c *Cluster) UnresponsivePeers() map[string]time.Duration { return nil }

func (c *Cluster) Leader(uint32) (string, uint64, bool) { return "n1", 1, true }

func (c *Cluster) Alive(string) bool { return true }

func (c *Cluster) LocalReplicas() []cluster.ReplicaStatus { return nil }

func (c *Cluster) RepairStatus() nodestatus.Repair { return nodestatus.Repair{} }

func (c *Cluster) DiskFree() (uint64, bool) { return 0, false }

func (c *Cluster) ClockOffset() (time.Duration, bool) { return 0, false }

func (c *Cluster) HandleGather(topic string, handler func([]byte) ([]byte, error)) {
	c.topics.Store(topic, handler)
}

func (c *Cluster) Gather(_ context.Context, topic string, request []byte) map[string][]byte {
	if f, ok := c.topics.Load(topic); ok {
		if resp, err := f.(func([]byte) ([]byte, error))(request); err == nil {
			return map[string][]byte{"n1": resp}
		}
	}
	return nil
}

func (c *Cluster) Broadcast(ctx context.Context, topic string, request []byte) bool {
	return len(c.Gather(ctx, topic, request)) == 1
}

func (c *Cluster) CallAny(context.Context, string, []byte) ([]byte, bool) { return nil, false }

func (c *Cluster) PublicWritesPaused() bool { return false }

func (c *Cluster) HandleLeader(topic string, handler func(context.Context, uint32, []byte) ([]byte, error)) {
	c.topics.Store(topic, handler)
}

func (c *Cluster) CallLeader(ctx context.Context, group uint32, topic string, request []byte, _ bool) ([]byte, error) {
	ctx = serve.Detach(ctx) // the leader is usually another node, which gets only the request
	f, _ := c.topics.Load(topic)
	for {
		if group == serve.CatalogGroup || !c.Shard(group).Leaderless.Load() {
			resp, err := f.(func(context.Context, uint32, []byte) ([]byte, error))(ctx, group, request)
			if !errors.Is(err, fsm.ErrNotLeader) {
				return resp, err
			}
		}

		if sleep.For(ctx, 10*time.Millisecond) != nil {
			return nil, fmt.Errorf("shard %d: %w", group, fsm.ErrNotLeader)
		}
	}
}

func (c *Cluster) ShardOf(key string) (uint32, bool) {
	group, err := serve.ShardAt(c, routing.Slot(key))
	return group, err == nil
}

func (c *Cluster) Now(uint32) fsm.Time { return Now() }

// Now returns the current shard time, which is the same for all shards.
func Now() fsm.Time { return fsm.Time(time.Now().UnixMilli()) }

func (c *Cluster) CatalogView() kv.View {
	if c.hideCatalog.Load() {
		return catalogtest.New(c.t).View()
	}
	return c.catalog.View()
}

// ClearCatalogCaches clears the services' cached copies of the catalog until they next read it, as on a node that is lagging after a
// crash.
func (c *Cluster) ClearCatalogCaches() {
	c.hideCatalog.Store(true)
	defer c.hideCatalog.Store(false)
	c.notify()
}

func (c *Cluster) SyncCatalog() error { return nil }

// JoinSecret implements serve.Node.
func (c *Cluster) JoinSecret() string { return "the secret of a cluster for tests" }

func (c *Cluster) CatalogStatus() (complete, hasLeader bool) { return true, true }

func (c *Cluster) WatchCatalog(f func()) (stop func()) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.catalogWatchers[&f] = true
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.catalogWatchers, &f)
	}
}

func (c *Cluster) Catalog(ctx context.Context, call fsm.Call) ([]byte, error) {
	out, err := c.Do(ctx, serve.CatalogGroup, []fsm.Call{call})
	if err != nil {
		return nil, err
	}
	return serve.SingleResult(out)
}

// AwaitCatalogPropagation implements serve.Node. It returns at once, because there is no other node to wait for.
func (c *Cluster) AwaitCatalogPropagation(context.Context, uint64) {}

func (c *Cluster) changeCatalog(f *fsm.Frame) fsm.FrameOutcome {
	c.mu.Lock()
	c.catalog.Now = Now()
	c.catalog.Sweep()

	out := c.catalog.Propose(f)
	c.mu.Unlock()
	c.notify()
	return out
}

// notify calls the watchers of the catalog.
func (c *Cluster) notify() {
	c.mu.Lock()
	var watchers []func()
	for f := range c.catalogWatchers {
		watchers = append(watchers, *f)
	}
	c.mu.Unlock()

	for _, f := range watchers {
		f()
	}
}

func (c groups) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	out, err := c.Propose(ctx, group, &fsm.Frame{Calls: calls})
	if out.Code == fsm.Fenced { // a node's gateway returns the rejection of a frame as an error
		return fsm.FrameOutcome{}, out.Err()
	}
	return out, err
}

func (c groups) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	fenced := *f
	fenced.Fence = fsm.Fence(fence.From(ctx))

	if intercept, ok := ctx.Value(interceptorKey{}).(Interceptor); ok {
		return intercept(&fenced, func() (fsm.FrameOutcome, error) { return c.propose(ctx, group, &fenced) })
	}
	return c.propose(ctx, group, &fenced)
}

// Interceptor wraps the proposal of a frame to any group. It can delay the frame, drop it, or drop its outcome.
type Interceptor func(f *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error)

type interceptorKey struct{}

// Intercept returns a context whose frames pass through i. Unlike BeforeStep, it affects a single request.
func Intercept(ctx context.Context, i Interceptor) context.Context {
	return context.WithValue(ctx, interceptorKey{}, i)
}

func (c groups) propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	if group == serve.CatalogGroup {
		return c.changeCatalog(f), nil
	}

	s := c.Shard(group)
	if s.Leaderless.Load() {
		<-ctx.Done()
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", group, fsm.ErrNotLeader)
	}
	return s.propose(f)
}

func (c groups) Query(_ context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if group == serve.CatalogGroup {
		c.mu.Lock()
		defer c.mu.Unlock()
		return []fsm.Result{c.catalog.Query(calls[0])}, fsm.Applied{}, nil
	}

	c.QueryCount.Add(1)
	if c.Shard(group).Unreadable.Load() {
		return nil, fsm.Applied{}, serve.Errorf(serve.Unavailable, "the shard has no leader")
	}
	return c.Shard(group).query(calls)
}

func (c *Cluster) Replica(group uint32) (serve.Replica, bool) {
	s := c.Shard(group)
	return replica{s}, s != nil
}

// replica is the node's replica of a shard.
type replica struct{ s *Shard }

func (r replica) IsLeader() bool {
	r.s.mu.Lock()
	defer r.s.mu.Unlock()
	return !r.s.Follower
}

func (r replica) Applied() fsm.Applied { return r.s.Machine.Applied() }

func (r replica) Now() fsm.Time { return Now() }

func (r replica) Overloaded() bool { return false }

func (r replica) LowOnSpace() bool { return r.s.DiskLow.Load() }

func (r replica) ProposeAsync(_ context.Context, f *fsm.Frame, done func(fsm.FrameOutcome, error)) error {
	done(r.s.propose(f))
	return nil
}

func (r replica) Watch(f func(uint64, fsm.Time, []fsm.Event)) (stop func()) {
	r.s.mu.Lock()
	defer r.s.mu.Unlock()

	r.s.watchers[&f] = true
	return func() {
		r.s.mu.Lock()
		defer r.s.mu.Unlock()
		delete(r.s.watchers, &f)
	}
}

func (replica) QueryAsync(context.Context, []fsm.Call, func([]fsm.Result, fsm.Applied, error)) bool {
	return false
}

func (r replica) Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if !r.IsLeader() {
		return nil, fsm.Applied{}, fsm.ErrNotLeader
	}
	if r.s.Leaderless.Load() {
		<-ctx.Done()
	}
	if ctx.Err() != nil {
		return nil, fsm.Applied{}, ctx.Err()
	}
	return r.s.query(calls)
}

func (r replica) ReadLocal(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	r.s.mu.Lock()
	defer r.s.mu.Unlock()
	return r.s.read(calls)
}

func (s *Shard) propose(f *fsm.Frame) (fsm.FrameOutcome, error) {
	s.step()
	s.mu.Lock()
	defer s.mu.Unlock()

	fault := s.Fault
	s.Fault = None

	switch fault {
	case Rejected:
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", s.ID, fsm.ErrOverloaded)
	case DiskFull:
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", s.ID, fsm.ErrDiskFull)
	case Lost:
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", s.ID, fsm.ErrOutcomeUnknown)
	}

	if s.DiskFull.Load() {
		var err error
		if f, err = s.registry.OnlyEssential(f); err != nil {
			return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", s.ID, err)
		}
	}

	for _, call := range f.Calls {
		s.commandCounts[call.Op]++
	}

	s.Entries++
	if f.Client != [16]byte{} && f.Owner == 0 {
		s.UnownedRecords.Add(1)
	}

	out := s.apply(&fsm.Entry{Time: Now(), Level: fsm.Level, Frames: []fsm.Frame{*f}})
	if len(out.Frames) == 0 {
		return fsm.FrameOutcome{}, fsm.ErrClosed
	}
	if fault == ResponseLost {
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", s.ID, fsm.ErrOutcomeUnknown)
	}
	return out.Frames[0], nil
}

// apply sweeps expired rows and then executes a log entry. The caller holds the cluster's mutex.
func (s *Shard) apply(e *fsm.Entry) fsm.Outcome {
	for next := s.Machine.NextExpiry(); next != 0 && next <= e.Time && e.Kind != fsm.Sweep; next = s.Machine.NextExpiry() {
		if s.apply(&fsm.Entry{Kind: fsm.Sweep, Time: e.Time, Level: fsm.Level}).Index == 0 {
			return fsm.Outcome{} // the shard has failed
		}
	}

	out, err := s.Machine.Apply([]fsm.LogEntry{{Index: s.Machine.Applied().Index + 1, Term: 1, Data: e.Append(nil)}})
	if err != nil {
		s.t.Errorf("shard %d failed: %v", s.ID, err)
		return fsm.Outcome{}
	}

	if len(out[0].Events) > 0 {
		for f := range s.watchers {
			(*f)(out[0].Index, out[0].Time, out[0].Events)
		}
	}
	return out[0]
}

func (s *Shard) query(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	s.step()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.apply(&fsm.Entry{Kind: fsm.NoopEntry, Time: Now()})
	return s.read(calls)
}

// read executes queries. The caller must hold the cluster's mutex.
func (s *Shard) read(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if s.registry.AllPointQueries(calls) {
		return s.Machine.Query(calls)
	}
	if err := s.Machine.Flush(); err != nil {
		return nil, fsm.Applied{}, err
	}
	return s.registry.Query(s.Store.View(), calls)
}

// ShardForKey returns the shard that owns a routing key.
func (c *Cluster) ShardForKey(routingKey string) *Shard {
	group, _ := c.ShardOf(routingKey)
	return c.Shard(group)
}

// Watchers returns the number of active calls of Replica.Watch.
func (s *Shard) Watchers() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.watchers)
}

// ReportWatchGap reports to all watchers that they have missed events.
func (s *Shard) ReportWatchGap() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for f := range s.watchers {
		(*f)(7, 0, nil)
	}
}

// StepDown makes the node a follower of the shard.
func (s *Shard) StepDown() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Follower = true
}

// Elect makes the node the leader of the shard again.
func (s *Shard) Elect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Follower = false
}

// CommandCount returns how many commands with the given operation number have been appended to the shard's log.
func (s *Shard) CommandCount(op uint8) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.commandCounts[op]
}
