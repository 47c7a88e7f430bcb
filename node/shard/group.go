// Package shard runs one Raft group on this node: a shard or the catalog.
//
// Each file can be read on its own: machine.go applies committed entries, snapshot.go sends and receives states,
// proposer.go packs frames into entries, reader.go answers queries linearizably, lead.go handles leadership and expiry,
// members.go changes the group's replicas, vote.go and failover.go ask for votes, and halt.go and rebuild.go handle entries that
// cannot be applied. Group connects them. It restarts the Raft instance
// where the library does not recover by itself (hashicorp/raft #696 and #697).
package shard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/storage"
)

// Log stores a group's Raft log and its vote.
type Log interface {
	raft.LogStore
	raft.StableStore
}

// Durability reports which entries of the log are on disk; see raftlog.Log.
type Durability interface {
	// Durable returns an index up to which all entries are on disk.
	Durable() uint64
	// When calls done as soon as an entry is on disk, or with an error if that will not happen. done must not block.
	When(index uint64, done func(error))
}

// Raft is the library's Raft instance. Transports query it directly.
type Raft = raft.Raft

// TermCheck asks a majority of Voters whether a leader's term is still the newest.
type TermCheck struct {
	Group  uint32
	Term   uint64
	Self   string   // replica id
	Voters []string // replica ids
}

// Timing says how fast a group reacts. Zero values mean the defaults.
type Timing struct {
	// Heartbeat is how long a follower waits for its leader before it starts an election, and how long an election may
	// take. The default is 1 s.
	Heartbeat time.Duration
	// Commit is how often a leader sends the commit index to idle followers. The default is 200 ms.
	Commit time.Duration
	// Checksum is how often the replicas compare their states if these have changed. If it is negative, they never do.
	// The default is 5 min.
	Checksum time.Duration
}

// Config is what a group needs from its node.
type Config struct {
	Group     uint32
	ReplicaID string
	Registry  *fsm.Registry
	State     *storage.Shard
	// Sync makes everything that was committed to the state durable.
	Sync func() error
	Log  Log
	// Durability is nil if entries are on disk when Log returns. Otherwise Transport must respect it, too.
	Durability Durability
	Transport  Transport
	// Inject passes a request to this replica as if it came from Transport. Only LeaderGone needs it.
	Inject func(ctx context.Context, request any) error
	// Attach is called with each Raft instance that uses Transport.
	Attach func(*raft.Raft)
	// Confirm returns nil if a majority knows no newer term; see reader.go.
	Confirm func(ctx context.Context, check TermCheck) error
	// Ask asks other replicas for their status. Replicas that do not answer are missing from the result.
	Ask func(ctx context.Context, replicaIDs []string) map[string]Status
	// Fetch makes another replica call LendState with w.
	Fetch  func(ctx context.Context, replicaID string, q StateRequest, w io.Writer) error
	Timing Timing
	// TrailingEntries is how many entries the log keeps although the state already includes them. A replica that was
	// away for a short time then needs only entries, not the whole state. The default is 4096.
	TrailingEntries uint64
	// Bootstrap creates a new group with this replica as its only voter, if there is no state yet.
	Bootstrap bool
	// Children may be nil if the group never splits.
	Children Children
	Logger   *slog.Logger
	Tracer   *tracing.Tracer // may be nil
	// Clock is the node's wall clock; nil means time.Now.
	Clock func() time.Time
	// ClockWrong reports whether this node's clock is wrong according to most other nodes; nil means never. Such a
	// replica does not lead if another one can, because shard time would jump or stand still.
	ClockWrong func() bool
	// Vouched returns a time that another node agrees has been reached. ok is false if there is none. If ask is set, it
	// may wait a moment for other nodes. If Vouched is nil, Clock is trusted.
	Vouched func(ask bool) (_ time.Time, ok bool)
	// CPUTime returns the CPU time of the calling thread. If it is nil, load is measured as elapsed time.
	CPUTime func() time.Duration
	// DiskFull reports whether the disk is nearly full; nil means never. Such a replica hands over leadership.
	DiskFull func() bool
	// NoSpace reports whether full disks leave the group without a majority that has space. If it is nil, no command
	// is refused for lack of space.
	NoSpace func() bool
	// LowSpace is like NoSpace, for the larger reserve that bulk data must leave. It may be nil.
	LowSpace func() bool
	// Fit reports whether another replica could lead: its node is alive, its clock is right and its log is caught up.
	// If Fit is nil, any replica could.
	Fit func(ctx context.Context, replicaID string) bool
	// Prefer orders replicas by how good they are as leaders, the best first. It may be nil.
	Prefer func(replicaIDs []string)
	// Level returns the feature level that all members of the cluster support; nil means this build's.
	Level func() int
	// OnLead is called when this replica starts to serve as leader of a term, and when it stops. It is called from a
	// goroutine of the group and must not block.
	OnLead func(leading bool, term uint64)
	// OnApplied is called after each change of the state, from the goroutine that applies entries. It must not block.
	// It is not called for the commands of quiet types; see fsm.Type.
	OnApplied func(fsm.Applied)
	// OnCommit is called with entries before they are applied, and again when they are applied again after a restart.
	// It is called from the goroutine that applies entries, and must neither block nor change them.
	OnCommit func(entries []*raft.Log)
	// OnFatal is called when the node must stop, for example because its disk fails. A bad entry only halts the replica.
	OnFatal func(error)
}

// Group is one Raft group on this node. Its methods are safe for concurrent use.
type Group struct {
	cfg       Config
	log       *slog.Logger
	machine   *machine
	snaps     *snapshotStore
	clock     clock
	proposer  *proposer
	nudges    nudges
	agreement *agreement

	current  atomic.Pointer[instance]
	ready    atomic.Uint64             // the term in which this replica has committed an entry as leader
	campaign atomic.Pointer[time.Time] // until when requests for votes are repeated; see askAgain
	early    atomic.Uint64             // the term of the last election that LeaderGone has begun

	ctx  context.Context // ends at Close
	stop context.CancelFunc
	work sync.WaitGroup
	poke chan struct{}
	// refused records since when this replica has been looking for another leader in a term. Only watch uses it.
	refused struct {
		term  uint64
		since time.Time
	}
	rebuilt             chan rebuilt
	rebuilding, lending atomic.Bool // a state is being fetched, or sent; see rebuild.go

	neededFrom atomic.Uint64 // see TruncateLog

	redo chan string // requests a restart of the Raft instance, with the reason

	members   chan struct{} // semaphore: one change of the membership or transfer of leadership at a time
	tried     attempts
	closeOnce sync.Once
	closeErr  error
}

// Open starts the replica with the state and the log on disk.
func Open(cfg Config) (*Group, error) {
	if cfg.Timing.Heartbeat == 0 {
		cfg.Timing.Heartbeat = time.Second
	}
	if cfg.Timing.Commit == 0 {
		cfg.Timing.Commit = 200 * time.Millisecond
	}
	if cfg.Timing.Checksum == 0 {
		cfg.Timing.Checksum = checksumEvery
	}
	if cfg.TrailingEntries == 0 {
		cfg.TrailingEntries = 4096
	}

	if cfg.Clock == nil {
		cfg.Clock = time.Now
	}
	if cfg.Level == nil {
		cfg.Level = func() int { return fsm.Level }
	}

	m, err := openMachine(cfg)
	if err != nil {
		return nil, fmt.Errorf("open group %d: %w", cfg.Group, err)
	}

	g := &Group{
		cfg: cfg, log: cfg.Logger.With("group", cfg.Group), machine: m, clock: clock{wall: cfg.Clock},
		poke: make(chan struct{}, 1), redo: make(chan string, 1), members: make(chan struct{}, 1), rebuilt: make(chan rebuilt),
	}

	g.ctx, g.stop = context.WithCancel(context.Background())
	m.restored = g.restored
	m.reserveChild = g.reserveChild
	m.onHalt = g.onHalt
	g.agreement = &agreement{g: g}
	m.OnChecksum(g.agreement.at)
	g.snaps = &snapshotStore{group: g}
	g.proposer = newProposer(g)

	if err := g.checkLog(); err != nil {
		return nil, err
	}
	if err := g.bootstrap(); err != nil {
		return nil, err
	}
	if err := g.startRaft(); err != nil {
		return nil, err
	}

	g.work.Go(g.watch)
	g.work.Go(g.checksums)
	g.work.Go(g.dropLarge)
	g.work.Go(g.proposer.run)
	g.work.Go(g.proposer.complete)
	return g, nil
}

// bootstrap stores the first configuration, unless the replica has one. raft.BootstrapCluster stores first the term and
// then the entry, and takes the term alone for an existing group: after a crash between the two, the group could never
// be created.
func (g *Group) bootstrap() error {
	if !g.cfg.Bootstrap {
		return nil
	}

	last, err := g.cfg.Log.LastIndex()
	if err != nil {
		return fmt.Errorf("bootstrap group %d: %w", g.cfg.Group, err)
	}

	if a := g.machine.Applied(); last > 0 || a.Index > 0 || a.ConfigIndex > 0 {
		return nil
	}

	only := raft.Configuration{Servers: []raft.Server{{
		Suffrage: raft.Voter, ID: raft.ServerID(g.cfg.ReplicaID), Address: raft.ServerAddress(g.cfg.ReplicaID),
	}}}
	term, err := g.cfg.Log.GetUint64([]byte(keyCurrentTerm))
	if err == nil && term == 0 {
		term = 1
		err = g.cfg.Log.SetUint64([]byte(keyCurrentTerm), term)
	}

	if err == nil {
		err = g.cfg.Log.StoreLog(&raft.Log{
			Index: 1, Term: term, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(only),
		})
	}

	if err != nil {
		return fmt.Errorf("bootstrap group %d: %w", g.cfg.Group, err)
	}
	return nil
}

// keyCurrentTerm is the key under which the Raft library stores the term.
const keyCurrentTerm = "CurrentTerm"

// MaxAppendEntries is how many entries Raft sends in one request at most.
const MaxAppendEntries = 128

func (g *Group) raftConfig() *raft.Config {
	c := raft.DefaultConfig()
	c.LocalID = raft.ServerID(g.cfg.ReplicaID)
	c.Logger = newRaftLogger(g.log)

	// Slightly different timeouts make split votes rare.
	jitter := time.Duration(rand.Int64N(int64(g.cfg.Timing.Heartbeat) / 10))
	c.HeartbeatTimeout = g.cfg.Timing.Heartbeat + jitter
	c.ElectionTimeout = g.cfg.Timing.Heartbeat + jitter
	c.LeaderLeaseTimeout = g.cfg.Timing.Heartbeat
	c.CommitTimeout = g.cfg.Timing.Commit
	c.MaxAppendEntries = MaxAppendEntries
	c.BatchApplyCh = true
	c.SnapshotInterval = 20 * time.Second
	c.SnapshotThreshold = min(4096, g.cfg.TrailingEntries) // a short log must be truncated often
	c.TrailingLogs = 1                                     // see firstKept
	c.ShutdownOnRemove = false
	c.NoLegacyTelemetry = true
	c.NoSnapshotRestoreOnStart = true // the state is already in place, see snapshot.go
	return c
}

func (g *Group) wake() {
	select {
	case g.poke <- struct{}{}:
	default:
	}
}

func (g *Group) fatal(err error) {
	if g.ctx.Err() == nil {
		g.cfg.OnFatal(err)
	}
}

// ID returns the group's number.
func (g *Group) ID() uint32 { return g.cfg.Group }

// ReplicaID returns this replica's id.
func (g *Group) ReplicaID() string { return g.cfg.ReplicaID }

// Applied returns the position of the state.
func (g *Group) Applied() fsm.Applied { return g.machine.Applied() }

// WaitApplied waits until the state includes the entry at index.
func (g *Group) WaitApplied(ctx context.Context, index uint64) error {
	return g.machine.wait(ctx, index)
}

// Close hands over leadership if possible, and stops the replica.
func (g *Group) Close() error {
	g.closeOnce.Do(func() { g.closeErr = g.close() })
	return g.closeErr
}

func (g *Group) close() error {
	g.HandOver(context.Background())
	g.ready.Store(0)
	g.stop()
	g.agreement.close()
	g.proposer.close()

	ended := make(chan struct{})
	go func() { // ends with the goroutines that it waits for
		g.work.Wait()
		close(ended)
	}()

	// First wait for the group's own goroutines, while Raft can still answer them. One of them, watch, may be replacing
	// the instance.
	within(stopTimeout, ended)
	var errs []error
	if err := g.current.Load().stop(); err != nil {
		errs = append(errs, fmt.Errorf("stop Raft of group %d: %w", g.cfg.Group, err))
	}
	if !within(time.Second, ended) {
		errs = append(errs, fmt.Errorf("stop group %d: %w", g.cfg.Group, errAbandoned))
	}

	g.snaps.discard()
	if err := g.machine.close(); err != nil {
		errs = append(errs, fmt.Errorf("close the state of group %d: %w", g.cfg.Group, err))
	}
	return errors.Join(errs...)
}
