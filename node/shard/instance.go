package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// instance is a reference-counted Raft instance. When the library shuts down, it never completes the futures that are still in
// its queues, so their callers would block forever. An instance therefore waits for its callers before it shuts down.
//
// A Group replaces its instance when the library cannot recover by itself (hashicorp/raft #696 and #697).
type instance struct {
	raft     *raft.Raft
	observer *raft.Observer
	// stuckSince is when Raft was first suspected of rejecting log entries because of an unfinished leadership transfer.
	// It is nil while Raft accepts entries.
	stuckSince atomic.Pointer[time.Time]

	mu      sync.Mutex // guards waiting and closing
	waiting int        // callers between acquire and release
	closing bool
	idle    chan struct{} // closed when closing is set and no caller waits
}

func newInstance(r *raft.Raft) *instance { return &instance{raft: r, idle: make(chan struct{})} }

// acquire registers a caller that is about to wait for a future. The caller must call release afterwards. acquire
// returns false if the instance is being stopped.
func (in *instance) acquire() bool {
	in.mu.Lock()
	defer in.mu.Unlock()

	if in.closing {
		return false
	}

	in.waiting++
	return true
}

func (in *instance) release() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.waiting--
	if in.closing && in.waiting == 0 {
		close(in.idle)
	}
}

// close makes later calls to acquire fail.
func (in *instance) close() {
	in.mu.Lock()
	defer in.mu.Unlock()

	if in.closing {
		return
	}

	in.closing = true
	if in.waiting == 0 {
		close(in.idle)
	}
}

// stopTimeout limits the wait for outstanding futures. A leader that cannot commit steps down after a heartbeat timeout and
// fails its futures, so only a hung disk takes longer.
const stopTimeout = 10 * time.Second

var errAbandoned = errors.New("some callers are still waiting for entries and will not get a result")

// stop waits up to stopTimeout for outstanding futures, and then shuts the instance down.
func (in *instance) stop() error {
	in.close()
	sleep.ClosedWithin(stopTimeout, in.idle)
	if in.observer != nil {
		in.raft.DeregisterObserver(in.observer)
	}

	if err := in.raft.Shutdown().Error(); err != nil {
		return err
	}
	if !sleep.ClosedWithin(time.Second, in.idle) { // the shutdown fails most of the remaining futures
		return errAbandoned
	}
	return nil
}

// wait blocks until future completes or ctx is done. The caller must have called acquire. wait calls release when the future
// completes, even if wait itself has already returned because ctx is done.
func (in *instance) wait(ctx context.Context, future raft.Future) error {
	result := make(chan error, 1)
	go func() { // stop waits for this goroutine
		defer in.release()
		result <- future.Error()
	}()

	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// entryFuture is the pending result of an entry. Its Error method must be called exactly once, because it releases the
// instance.
type entryFuture struct {
	raft.ApplyFuture
	in *instance // nil if the entry was not proposed
}

// Initial buffer sizes for encoding an entry.
const (
	smallEntryBytes   = 16 // only the header
	payloadEntryBytes = 32 // the header and a few numbers
)

// appendEntry stamps an entry with the leader's time and the feature level, and passes it to Raft. size is a capacity hint for
// the encoding, in bytes.
func (g *Group) appendEntry(e *fsm.Entry, size int) entryFuture {
	in := g.current.Load()
	if !in.acquire() {
		return entryFuture{}
	}

	g.clock.stampMu.RLock()
	defer g.clock.stampMu.RUnlock()

	// Check for a stall after reading the clock, because the process can be suspended between any two steps.
	e.Time = g.leaderTime()
	g.recordStall(false)

	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep || (e.Kind == fsm.TermStart && g.recordsOutages()) {
		e.Level = min(g.cfg.Level(), fsm.Level)
	}
	return entryFuture{in.raft.Apply(e.Append(make([]byte, 0, size)), enqueueTimeout), in}
}

// recordsOutages reports whether a TermStart entry carries the feature level, which makes the time since the previous entry count
// as an outage. A cluster whose time a test controls has no outages: its leases must time out on time, however busy the machine is.
func (g *Group) recordsOutages() bool {
	return g.cfg.Level() >= fsm.RulesLevel && g.cfg.SkipClock == nil
}

// Error blocks until the entry has been applied or has failed.
func (p entryFuture) Error() error {
	if p.in == nil {
		return raft.ErrNotLeader
	}

	defer p.in.release()
	err := p.ApplyFuture.Error()
	p.in.trackStuckTransfer(err)
	return err
}

// ProposeNoop proposes a no-op entry without waiting for it. This prompts Raft to send the followers any entries that they lack,
// along with the commit index.
func (g *Group) ProposeNoop() {
	in := g.current.Load()
	if !in.acquire() {
		return
	}

	go func() { // stop waits for this goroutine
		defer in.release()
		e := fsm.Entry{Kind: fsm.NoopEntry}
		_ = in.raft.Apply(e.Append(nil), enqueueTimeout).Error() // on failure, Raft's commit timeout triggers replication
	}()
}

// trackStuckTransfer updates stuckSince from the result of an entry; see restartIfTransferStuck.
func (in *instance) trackStuckTransfer(err error) {
	switch {
	case err != nil && errors.Is(err, raft.ErrLeadershipTransferInProgress):
		in.suspectStuck()
	case in.stuckSince.Load() != nil:
		in.stuckSince.Store(nil)
	}
}

func (in *instance) suspectStuck() {
	if now := time.Now(); in.stuckSince.Load() == nil {
		in.stuckSince.Store(&now)
	}
}

// Voters returns the replica IDs of the voters that the current instance knows, or nil before the first instance has started.
func (g *Group) Voters() []string {
	in := g.current.Load()
	if in == nil {
		return nil
	}
	return g.voters(in.raft)
}

func (g *Group) startRaft() error {
	logs := guardedLog{childLog{g.cfg.Log, g.Applied}, g}
	transport := voteTransport{Transport: g.cfg.Transport, voters: g.Voters, retry: g.retryPreVote, earlyTerm: &g.earlyTerm}
	r, err := raft.NewRaft(g.raftConfig(), g.machine, logs, g.cfg.Log, g.snaps, transport)
	if err != nil {
		return fmt.Errorf("start Raft of group %d: %w", g.cfg.Group, err)
	}

	in := newInstance(r)

	// The observer needs no channel: its filter runs on Raft's goroutine and only wakes supervise.
	in.observer = raft.NewObserver(nil, false, func(*raft.Observation) bool {
		g.wake()
		return false
	})

	r.RegisterObserver(in.observer)
	g.current.Store(in)
	g.cfg.Attach(r)
	g.wake()
	return nil
}

func (g *Group) raft() *raft.Raft { return g.current.Load().raft }

// restart replaces the Raft instance, which discards its in-memory state. It calls whileStopped after the old instance
// has stopped and before the new one starts.
func (g *Group) restart(reason string, whileStopped func()) {
	g.log.Warn("restarting the Raft instance", "reason", reason)
	if err := g.current.Load().stop(); err != nil {
		g.fatal(fmt.Errorf("stop Raft of group %d: %w", g.cfg.Group, err))
		return
	}

	whileStopped()
	if err := g.clearStaleLog(); err != nil {
		g.fatal(err)
		return
	}

	if err := g.startRaft(); err != nil {
		g.fatal(err)
	}
}

// fromRaft translates the error of a raft.Apply future. Only three errors guarantee that the entry was not appended. After any
// other, such as lost leadership or a storage error, the entry may still be committed.
func fromRaft(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrEnqueueTimeout),
		errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("%w: %w", fsm.ErrNotLeader, err)
	default:
		return fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
	}
}
