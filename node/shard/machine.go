package shard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// machine adapts fsm.Machine to raft.BatchingFSM. Raft calls it from a single goroutine, the apply goroutine.
type machine struct {
	*fsm.Machine

	// These fields are set by Open.
	state        *store
	splitHooks   SplitHooks
	durability   raftlog.Durability
	logStore     raft.LogStore
	pacer        *sleep.Pacer // may be nil
	sync         func() error
	onApplied    func(fsm.Applied)
	onCommit     func([]*raft.Log)
	onFatal      func(error)
	onHalt       func(*fsm.Fault)
	onRestored   func() error                                // called after a snapshot was installed
	reserveChild func(*raft.Log) (release func(), err error) // called before a split
	timed        bool                                        // wrap outcomes in a timedOutcome
	truncateCh   sleep.Wakeup                                // wakes truncateLoop

	// These fields are safe for concurrent use.
	halted   atomic.Pointer[fsm.Fault] // see halt.go
	blocked  atomic.Pointer[blocklist]
	outgoing outgoingSnapshots
	meter    meter

	// Only the apply goroutine uses these fields.
	entries    []fsm.LogEntry // reusable buffer
	largeBytes int            // see countLargeEntries
	splitErr   error          // set if a split could not be applied; all later entries then fail with it

	// stateMu is held during Apply, Query, Flush and Reload, and guards the fields below.
	stateMu  sync.Mutex
	closed   bool // close was called
	installs int  // number of snapshots installed
	watchers []*watcher

	// mu guards the fields below.
	mu       sync.Mutex
	advanced chan struct{}    // closed when the applied index advances; nil if there are no waiters
	received *storage.Install // a fully received snapshot that Restore will install
}

func openMachine(cfg Config) (*machine, error) {
	state := &store{Shard: cfg.State}
	m, err := fsm.Open(cfg.Registry.WithStacks(debug.Stack), state)
	if err != nil {
		return nil, err
	}

	return &machine{
		Machine:    m,
		meter:      meter{registry: cfg.Registry, cpuTime: cfg.CPUTime},
		state:      state,
		splitHooks: cfg.SplitHooks,
		durability: cfg.Durability,
		logStore:   cfg.Log,
		pacer:      cfg.Pacer,
		sync:       cfg.Sync,
		onApplied:  cfg.OnApplied,
		onCommit:   cfg.OnCommit,
		onFatal:    cfg.OnFatal,
		timed:      cfg.Tracer != nil,
		truncateCh: sleep.NewWakeup(),
	}, nil
}

// timedOutcome is an entry's outcome, with the times at which applying its batch began and ended. It is used for tracing.
type timedOutcome struct {
	outcome    *fsm.Outcome
	begin, end time.Time
}

// ApplyBatch implements raft.BatchingFSM. For each entry it returns an *fsm.Outcome or a timedOutcome, or nil if the entry was
// not executed.
func (m *machine) ApplyBatch(logs []*raft.Log) []any {
	responses := make([]any, len(logs))
	if err := m.waitDurable(logs[len(logs)-1].Index); err != nil {
		m.onFatal(fmt.Errorf("apply: %w", err))
		return responses
	}

	if m.onCommit != nil {
		m.onCommit(logs)
	}

	for done := 0; done < len(logs); {
		n, err := m.applyPrefix(logs[done:], responses[done:])
		if err != nil {
			m.onFatal(fmt.Errorf("apply: %w", err))
			break
		}
		done += n
	}

	m.countLargeEntries(logs)
	return responses
}

// applyPrefix processes a prefix of logs and returns its length. The prefix ends before a split or at a halt.
func (m *machine) applyPrefix(logs []*raft.Log, responses []any) (n int, _ error) {
	if m.halted.Load() != nil {
		return 1, m.applyWhileHalted(logs[0])
	}

	n = slices.IndexFunc(logs, isSplit)
	if n < 0 {
		n = len(logs)
	}

	n = max(n, 1) // a split is applied alone
	err := m.apply(logs[:n], responses)

	// After a halt, continue at the failed entry, because the rest of the batch may contain its Skip entry.
	if fault := m.halted.Load(); fault != nil {
		n = max(slices.IndexFunc(logs, func(l *raft.Log) bool { return l.Index >= fault.Index }), 0)
	}
	return n, err
}

func logEntry(l *raft.Log) fsm.LogEntry {
	if l.Type == raft.LogConfiguration {
		return fsm.LogEntry{Index: l.Index, Term: l.Term, Configuration: l.Data}
	}
	return fsm.LogEntry{Index: l.Index, Term: l.Term, Data: l.Data}
}

func isSplit(l *raft.Log) bool { return l.Type == raft.LogCommand && fsm.IsSplit(l.Data) }

// apply executes logs and stores their outcomes in responses. logs must be either a single split entry or free of splits. If an
// entry fails, the machine halts and apply returns nil. A returned error is fatal to the node.
func (m *machine) apply(logs []*raft.Log, responses []any) error {
	if m.splitErr != nil {
		return m.splitErr
	}

	if isSplit(logs[0]) {
		release, err := m.reserveChild(logs[0])
		if err != nil {
			m.splitErr = err
			return err
		}

		m.state.reserved = release != nil
		if release != nil {
			defer release()
		}
	}

	m.entries = m.entries[:0]
	for _, l := range logs {
		m.entries = append(m.entries, logEntry(l))
	}

	m.stateMu.Lock()
	begin := time.Now()
	var outcomes []fsm.Outcome
	var err error
	m.meter.measure(func() { outcomes, err = m.Machine.Apply(m.entries) })

	if fault, ok := errors.AsType[*fsm.Fault](err); ok {
		err = m.halt(fault)
	}

	// Notify the watchers before unlocking, so that no query sees a change before its events were delivered.
	if err == nil && len(m.watchers) > 0 {
		m.notifyWatchers(outcomes)
	}
	if err == nil && len(outcomes) > 0 && outcomes[0].Split {
		m.notifyGap()
	}
	m.stateMu.Unlock()

	if err != nil {
		return err
	}

	quiet := true
	for i := range outcomes {
		quiet = quiet && outcomes[i].Quiet
		responses[i] = &outcomes[i]
		if m.timed {
			responses[i] = timedOutcome{&outcomes[i], begin, time.Now()}
		}
	}

	m.notifyApplied(quiet)
	return nil
}

// waitDurable blocks until the entry at index is on this replica's disk. The log syncs asynchronously, and Raft may have
// counted this replica toward the quorum already, so a committed entry may not be on a majority of disks yet.
func (m *machine) waitDurable(index uint64) error {
	if m.durability == nil || m.durability.Durable() >= index || inject.On(inject.CountUnsynced) {
		return nil
	}
	done := make(chan error, 1)
	m.durability.When(index, func(err error) { done <- err })
	return <-done
}

// Apply implements raft.FSM.
func (m *machine) Apply(l *raft.Log) any { return m.ApplyBatch([]*raft.Log{l})[0] }

// notifyApplied wakes the callers of waitApplied and, unless quiet is set, calls Config.OnApplied.
func (m *machine) notifyApplied(quiet bool) {
	m.mu.Lock()
	if m.advanced != nil {
		close(m.advanced)
		m.advanced = nil
	}
	m.mu.Unlock()

	if m.onApplied != nil && !quiet {
		m.onApplied(m.Applied())
	}
}

// waitApplied blocks until the entry at index has been applied or ctx is done.
func (m *machine) waitApplied(ctx context.Context, index uint64) error {
	for {
		m.mu.Lock()
		if m.Applied().Index >= index {
			m.mu.Unlock()
			return nil
		}

		if m.advanced == nil {
			m.advanced = make(chan struct{})
		}

		advanced := m.advanced
		m.mu.Unlock()

		select {
		case <-advanced:
		case <-ctx.Done():
			return fmt.Errorf("wait for entry %d: %w", index, ctx.Err())
		}
	}
}

// flush writes all applied changes to the state database.
func (m *machine) flush() error {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()

	if err := m.Flush(); err != nil {
		m.onFatal(err)
		return err
	}
	return nil
}

// flushFor makes sure that the state database has every change that calls could read. It skips the flush if only other data
// has changed, so that scanning one data type does not flush the frequently written rows of another. If it skips the flush,
// it returns the applied position at which it checked. If it flushes, it returns the zero value.
func (m *machine) flushFor(calls []fsm.Call) (fsm.Applied, error) {
	m.stateMu.Lock()
	at := m.Applied()
	unstored := m.NeedsFlush(calls)
	m.stateMu.Unlock()

	if unstored {
		return fsm.Applied{}, m.flushInSteps()
	}
	return at, m.state.WaitForCommits()
}

// view returns a view of the state database. It fails after close, because the state may have been deleted by then.
func (m *machine) view() (kv.View, error) {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	if m.closed {
		return nil, fsm.ErrClosed
	}
	return m.state.View(), nil
}

// query executes point lookups on the state machine; see fsm.Machine.Query.
func (m *machine) query(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	return m.queryLocked(calls)
}

// queryAll is like query for several reads, and stores the outcome in each.
func (m *machine) queryAll(reads []pendingRead) {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()

	for i := range reads {
		r := &reads[i]
		r.results, r.applied, r.err = m.queryLocked(r.calls)
	}
}

func (m *machine) queryLocked(calls []fsm.Call) (results []fsm.Result, applied fsm.Applied, err error) {
	if m.closed {
		return nil, fsm.Applied{}, fsm.ErrClosed
	}

	m.meter.sample(calls)
	m.meter.measure(func() { results, applied, err = m.Query(calls) })
	if err != nil {
		return nil, fsm.Applied{}, fmt.Errorf("query: %w", err)
	}
	return results, applied, nil
}

// close releases the state machine after Raft has stopped.
func (m *machine) close() error {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()
	m.closed = true
	return errors.Join(m.Flush(), m.Close())
}

// Snapshot implements raft.FSM. It copies nothing, because the state is persistent (see snapshotStore). Raft compacts the log
// afterwards, so Snapshot fails while the log is still needed.
func (m *machine) Snapshot() (raft.FSMSnapshot, error) {
	if m.outgoing.needLog() {
		return nil, errSending
	}
	if m.halted.Load() != nil { // Raft considers the entries after the halt applied, and would delete them
		return nil, errHalted
	}
	if inject.On(inject.TruncateEarly) {
		return syncSnapshot{func() error { return nil }}, nil
	}

	at := m.currentVersion()
	return syncSnapshot{func() error { return m.makeDurable(at) }}, nil
}

// stateVersion identifies a version of the state: the applied index, and the number of snapshots installed so far.
type stateVersion struct {
	index    uint64
	installs int
}

func (m *machine) currentVersion() stateVersion {
	m.stateMu.Lock() // a halt temporarily moves the applied index back
	defer m.stateMu.Unlock()
	return stateVersion{m.Applied().Index, m.installs}
}

var errOutdated = errors.New("the state was replaced or rolled back during the snapshot")

// maxPacedFlush is how long the flush for a snapshot yields to commands. Log compaction, purges and shutdown wait for it.
const maxPacedFlush = 2 * time.Second

// makeDurable flushes and syncs the state up to at least the given position, without blocking commands.
func (m *machine) makeDurable(at stateVersion) error {
	pacing, cancel := context.WithTimeout(context.Background(), maxPacedFlush)
	defer cancel()

	pause := m.pacer.Start()
	err := m.flushWithPauses(func() {
		runtime.Gosched()
		pause(pacing.Done())
	})
	if err != nil {
		return err
	}

	if err := m.sync(); err != nil {
		return err
	}

	// If the state was replaced or rolled back in the meantime, Raft would record a snapshot index that does not match it.
	if now := m.currentVersion(); now.index < at.index || now.installs != at.installs {
		return errOutdated
	}
	return nil
}

// flushInSteps is like flush, but releases stateMu between steps so that commands can run.
func (m *machine) flushInSteps() error { return m.flushWithPauses(runtime.Gosched) }

// flushWithPauses flushes in short steps, and calls pause between them without holding stateMu.
func (m *machine) flushWithPauses(pause func()) error {
	// First finish the flush in progress. Starting another would finish it in a single step.
	for _, begin := range []bool{false, true} {
		for {
			more, err := m.flushSome(begin)
			if err != nil {
				return err
			}
			if !more {
				break
			}

			begin = false
			pause()
		}
	}
	return m.state.WaitForCommits()
}

func (m *machine) flushSome(begin bool) (more bool, err error) {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()

	if m.closed {
		return false, fsm.ErrClosed
	}
	if more, err = m.FlushStep(begin); err != nil {
		m.onFatal(err)
	}
	return more, err
}

// syncSnapshot is a raft.FSMSnapshot without data. Persisting it syncs the state, after which Raft may compact the log.
type syncSnapshot struct{ sync func() error }

func (f syncSnapshot) Persist(sink raft.SnapshotSink) error {
	if err := f.sync(); err != nil {
		_ = sink.Cancel()
		return err
	}
	return sink.Close()
}

func (f syncSnapshot) Release() {}

// Restore implements raft.FSM. It installs the snapshot that the sink has staged, and does not read from r.
func (m *machine) Restore(r io.ReadCloser) error {
	defer r.Close()
	m.mu.Lock()
	in := m.received
	m.received = nil
	m.mu.Unlock()

	if in == nil {
		return fmt.Errorf("restore: no state was received")
	}
	if err := m.replace(in); err != nil {
		return fmt.Errorf("restore: %w", err)
	}

	if err := m.onRestored(); err != nil {
		m.onFatal(fmt.Errorf("restore: %w", err))
		return err
	}

	m.notifyApplied(false)
	return nil
}

// replace installs a received state in place of the current one. It holds stateMu throughout, because the changes in memory
// belong to the old state and must not be flushed into the new one.
func (m *machine) replace(in *storage.Install) error {
	m.stateMu.Lock()
	defer m.stateMu.Unlock()

	if err := m.Wait(); err != nil { // otherwise a background write of the old state could land after the install
		m.onFatal(err)
		return err
	}

	if err := in.Apply(); err != nil {
		return err
	}

	if err := m.Reload(); err != nil {
		m.onFatal(fmt.Errorf("restore: %w", err)) // the old state is gone, and the new one cannot be read
		return err
	}

	m.installs++
	m.halted.Store(nil)
	m.notifyGap()
	return nil
}

// stageSnapshot keeps a fully received snapshot for Restore, and discards the previous one. in may be nil.
func (m *machine) stageSnapshot(in *storage.Install) error {
	m.mu.Lock()
	old := m.received
	m.received = in
	m.mu.Unlock()

	if old != nil {
		return old.Discard()
	}
	return nil
}
