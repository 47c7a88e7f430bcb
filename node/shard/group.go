package shard

import (
	"cmp"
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
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/node/linger"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// Log stores a group's Raft log and its vote.
type Log interface {
	raft.LogStore
	raft.StableStore
}

// Raft is the library's Raft instance. Transports query it directly.
type Raft = raft.Raft

// TermCheck is a request to confirm with a majority of Voters that Term is still the newest term of Group.
type TermCheck struct {
	Group  uint32
	Term   uint64
	Self   string   // the leader's replica ID
	Voters []string // replica IDs
}

// Timing holds a group's timeouts and intervals. A zero value selects the default.
type Timing struct {
	// Heartbeat is how long a follower waits for its leader before it starts an election, and how long an election may
	// take. The default is 1 s.
	Heartbeat time.Duration
	// Commit is how often a leader sends the commit index to idle followers. The default is 200 ms.
	Commit time.Duration
	// Checksum is how often the replicas compare their states, provided that the state has changed. A negative value disables
	// the comparison. The default is 5 min.
	Checksum time.Duration
}

// Config holds a group's settings and its dependencies on the node.
type Config struct {
	Group     uint32
	ReplicaID string
	Registry  *fsm.Registry
	State     *storage.Shard
	// Sync makes everything that was committed to the state durable.
	Sync func() error
	Log  Log
	// Durability may be nil if entries are on disk when Log.StoreLogs returns. If it is set, Transport must also use it, to
	// acknowledge entries only once they are on disk.
	Durability raftlog.Durability
	Transport  Transport
	// DeliverLocal delivers a Raft request to this replica as if it had arrived through Transport. Only ReportLeaderExit uses it.
	DeliverLocal func(ctx context.Context, request any) error
	// Attach is called with each Raft instance that uses Transport.
	Attach func(*raft.Raft)
	// ConfirmTerm returns nil if a majority of the voters knows no newer term. It must count only responses to requests that were
	// sent after the call began; see reader.go.
	ConfirmTerm func(ctx context.Context, check TermCheck) error
	// FetchStatus requests the status of other replicas. Replicas that do not respond are missing from the result.
	FetchStatus func(ctx context.Context, replicaIDs []string) map[string]Status
	// FetchState streams another replica's state into w. The other replica serves the request with Group.SendState.
	FetchState func(ctx context.Context, replicaID string, req StateRequest, w io.Writer) error
	Timing     Timing
	// WriteGate and ReadGate decide when waiting frames are proposed and waiting reads are served. All groups of a node should share them.
	// If one is nil, the group has its own.
	WriteGate, ReadGate *linger.Gate
	// Pacer is told the latency of entries with commands, except for bulk data, and paces the flushes for snapshots. It may be nil.
	Pacer *sleep.Pacer
	// TrailingEntries is how many entries the log retains after a compaction, so that a replica that was briefly offline can
	// catch up without a snapshot. The default is 4096.
	TrailingEntries uint64
	// Bootstrap creates a new group with this replica as its only voter, if there is no state yet.
	Bootstrap bool
	// SplitHooks may be nil if the group never splits.
	SplitHooks SplitHooks
	Logger     *slog.Logger
	Tracer     *tracing.Tracer // may be nil
	// Clock is the node's wall clock; nil means time.Now.
	Clock func() time.Time
	// SkipClock has the offset of shard time from Clock. It is nil unless a test skips time.
	SkipClock *timeskip.Clock
	// ClockSkewed reports whether this node's clock disagrees with most other nodes; nil means never. A replica with a
	// skewed clock would make shard time jump or stand still, so it leads only if no other replica can.
	ClockSkewed func() bool
	// ConfirmedTime returns a lower bound for the current time that another node's clock confirms, or false if there is none.
	// If ask is true, it may wait briefly for other nodes. If the function is nil, Clock is trusted.
	ConfirmedTime func(ask bool) (_ time.Time, ok bool)
	// CPUTime returns the CPU time of the calling thread. If it is nil, load is measured as elapsed time.
	CPUTime func() time.Duration
	// DiskFull reports whether the disk is nearly full; nil means never. Such a replica hands over leadership.
	DiskFull func() bool
	// DiskStalled reports whether a write to the Raft log hangs; nil means never. That time counts as an outage.
	DiskStalled func() bool
	// QuorumDiskFull reports whether so many of the group's disks are full that no majority has free space. If it is nil, no command
	// is rejected for lack of space.
	QuorumDiskFull func() bool
	// QuorumDiskLow is like QuorumDiskFull, but for bulk data, whose writes must leave more disk space free. It may be nil.
	QuorumDiskLow func() bool
	// CanLead reports whether another replica is able to lead: its node is alive, its clock is correct and its log is up to date.
	// If the function is nil, every replica qualifies.
	CanLead func(ctx context.Context, replicaID string) bool
	// RankLeaders sorts replicas in place, the best candidate for leader first. It may be nil.
	RankLeaders func(replicaIDs []string)
	// Level returns the feature level that all members of the cluster support; nil means this build's.
	Level func() int
	// OnLeadershipChange is called when this replica starts or stops serving as the leader of a term. It runs on a goroutine of the group
	// and must not block.
	OnLeadershipChange func(leading bool, term uint64)
	// OnApplied is called after each state change, except for the commands of data types that are marked Quiet (see fsm.Type).
	// It must not block.
	OnApplied func(fsm.Applied)
	// OnCommit is called with committed entries before they are applied, including entries that are replayed after a restart.
	// It runs on the apply goroutine, and must neither block nor modify the entries.
	OnCommit func(entries []*raft.Log)
	// OnFatal is called when the node must stop, for example because its disk fails. A bad entry only halts the replica.
	OnFatal func(error)
}

// Group is this node's replica of one Raft group. Its methods are safe for concurrent use.
type Group struct {
	// These fields are set by Open. Components with mutable state have their own locks.
	cfg         Config
	log         *slog.Logger
	machine     *machine
	snaps       *snapshotStore
	clock       clock
	watchdog    watchdog
	queue       *frameQueue
	stats       proposalStats
	reads       *readQueue
	checksummer *checksummer

	current       atomic.Pointer[instance]  // the running Raft instance; only supervise replaces it
	servingTerm   atomic.Uint64             // the term in which this replica serves as leader, or 0
	campaignUntil atomic.Pointer[time.Time] // deadline for retrying pre-votes; see retryPreVote
	earlyTerm     atomic.Uint64             // the term of the last election that ReportLeaderExit started

	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	// Signals to the supervise goroutine.
	wakeCh    sleep.Wakeup      // Raft's state may have changed
	restartCh chan string       // restart the Raft instance, for the given reason
	installCh chan fetchedState // install a fetched state

	// declined is the term that this replica won but does not serve, because its clock is wrong, and when it first declined that
	// term; see declineLeadership. Only supervise uses it.
	declined struct {
		term  uint64
		since time.Time
	}

	rebuilding   atomic.Bool // this replica is fetching another replica's state; see rebuild.go
	sendingState atomic.Bool // this replica is sending its state to a halted one

	neededFrom atomic.Uint64 // compaction may delete all entries before this index; see TruncateLog

	membersSem chan struct{} // allows one membership change, leadership transfer or split at a time
	transfers  transferAttempts
	closeOnce  sync.Once
	closeErr   error
}

// Open starts the replica from the state and the log on disk. It does not wait for an election. The caller must call Close.
func Open(cfg Config) (*Group, error) {
	cfg.Timing.Heartbeat = cmp.Or(cfg.Timing.Heartbeat, time.Second)
	cfg.Timing.Commit = cmp.Or(cfg.Timing.Commit, 200*time.Millisecond)
	cfg.Timing.Checksum = cmp.Or(cfg.Timing.Checksum, checksumEvery)
	cfg.TrailingEntries = cmp.Or(cfg.TrailingEntries, 4096)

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
		cfg:        cfg,
		log:        cfg.Logger.With("group", cfg.Group),
		machine:    m,
		clock:      clock{wall: cfg.Clock},
		queue:      newFrameQueue(cmp.Or(cfg.WriteGate, new(linger.Gate))),
		reads:      newReadQueue(cmp.Or(cfg.ReadGate, new(linger.Gate))),
		wakeCh:     sleep.NewWakeup(),
		restartCh:  make(chan string, 1),
		membersSem: make(chan struct{}, 1),
		installCh:  make(chan fetchedState),
	}

	g.ctx, g.cancel = context.WithCancel(context.Background())
	m.onRestored = g.afterRestore
	m.reserveChild = g.reserveChild
	m.onHalt = g.onHalt
	g.checksummer = &checksummer{g: g}
	m.OnChecksum(g.checksummer.onChecksumEntry)
	g.snaps = &snapshotStore{group: g}

	p := &proposer{
		queue:        g.queue,
		appendFrames: g.appendFrames,
		stats:        &g.stats,
		meter:        &m.meter,
		pacer:        cfg.Pacer,
		tracer:       cfg.Tracer,
		groupID:      cfg.Group,
		inflight:     make(chan batch, maxInflight-1), // proposer.complete takes one more batch out while it waits
	}

	if err := g.checkLog(); err != nil {
		return nil, err
	}
	if err := g.bootstrap(); err != nil {
		return nil, err
	}
	if err := g.startRaft(); err != nil {
		return nil, err
	}

	g.watchdog.resetAt = time.Now()
	g.wg.Go(g.watchdogLoop)
	g.wg.Go(g.supervise)
	g.wg.Go(g.checksumLoop)
	g.wg.Go(g.truncateLoop)
	g.wg.Go(func() { p.run(g.ctx) })
	g.wg.Go(p.complete)
	for range maxBarriers {
		g.wg.Go(g.serveReads)
	}
	return g, nil
}

// bootstrap writes the initial configuration if Config.Bootstrap is set and the replica has none.
//
// It replaces raft.BootstrapCluster, which is not crash-safe. That function stores the term before the entry and treats a
// stored term as an existing group, so after a crash between the two writes the group could never be created.
func (g *Group) bootstrap() error {
	if !g.cfg.Bootstrap {
		return nil
	}

	last, err := g.cfg.Log.LastIndex()
	if err != nil {
		return fmt.Errorf("bootstrap group %d: %w", g.cfg.Group, err)
	}

	applied := g.machine.Applied()
	exists := last > 0 || applied.Index > 0 || applied.ConfigIndex > 0
	if exists {
		return nil
	}

	only := raft.Configuration{Servers: []raft.Server{{
		Suffrage: raft.Voter, ID: raft.ServerID(g.cfg.ReplicaID), Address: raft.ServerAddress(g.cfg.ReplicaID),
	}}}
	term, err := g.cfg.Log.GetUint64([]byte(raftlog.KeyCurrentTerm))
	if err == nil && term == 0 {
		term = 1
		err = g.cfg.Log.SetUint64([]byte(raftlog.KeyCurrentTerm), term)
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

// MaxAppendEntries is the maximum number of entries in one AppendEntries request.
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

// wake makes supervise check Raft's state. It does not block.
func (g *Group) wake() { g.wakeCh.Signal() }

// fatal stops the node, unless the group is already closing.
func (g *Group) fatal(err error) {
	if g.ctx.Err() == nil {
		g.cfg.OnFatal(err)
	}
}

// ID returns the group's ID: the shard number, or 0 for the catalog.
func (g *Group) ID() uint32 { return g.cfg.Group }

// ReplicaID returns this replica's ID.
func (g *Group) ReplicaID() string { return g.cfg.ReplicaID }

// Applied returns the index, term and shard time of the last applied entry, with the metadata that belongs to the state.
func (g *Group) Applied() fsm.Applied { return g.machine.Applied() }

// WaitApplied blocks until the entry at index has been applied or ctx is done.
func (g *Group) WaitApplied(ctx context.Context, index uint64) error {
	return g.machine.waitApplied(ctx, index)
}

// Close hands over leadership if possible, and stops the replica. Queued frames fail with fsm.ErrClosed. Close is idempotent.
func (g *Group) Close() error {
	g.closeOnce.Do(func() { g.closeErr = g.close() })
	return g.closeErr
}

func (g *Group) close() error {
	g.TransferToBestVoter(context.Background())
	g.servingTerm.Store(0)
	g.cancel()
	g.checksummer.close()
	g.queue.close()

	ended := make(chan struct{})
	go func() { // exits with the group's goroutines
		g.wg.Wait()
		close(ended)
	}()

	// Wait for the group's goroutines before stopping Raft: they may be waiting for Raft futures, and supervise may be
	// replacing the instance.
	sleep.ClosedWithin(stopTimeout, ended)
	var errs []error
	if err := g.current.Load().stop(); err != nil {
		errs = append(errs, fmt.Errorf("stop Raft of group %d: %w", g.cfg.Group, err))
	}
	if !sleep.ClosedWithin(time.Second, ended) {
		errs = append(errs, fmt.Errorf("stop group %d: %w", g.cfg.Group, errAbandoned))
	}

	g.snaps.discard()
	if err := g.machine.close(); err != nil {
		errs = append(errs, fmt.Errorf("close the state of group %d: %w", g.cfg.Group, err))
	}
	return errors.Join(errs...)
}
