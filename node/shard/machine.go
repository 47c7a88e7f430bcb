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
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// machine connects Raft with the state machine. Raft calls it from one goroutine.
type machine struct {
	*fsm.Machine
	state      *store
	children   Children
	log        Durability
	sync       func() error
	onApplied  func(fsm.Applied)
	onCommit   func([]*raft.Log)
	onFatal    func(error)
	onHalt     func(*fsm.Fault)
	blocked    atomic.Pointer[blocklist]
	entryStore raft.LogStore
	halted     atomic.Pointer[fsm.Fault] // see halt.go
	// restored is called after a received state has replaced the old one.
	restored func() error
	// reserveChild is called before a split.
	reserveChild func(*raft.Log) (release func(), err error)
	entries      []fsm.LogEntry
	sending      sending
	meter        meter
	timed        bool          // outcomes are wrapped in a timedOutcome
	largeBytes   int           // see countLarge
	grown        chan struct{} // wakes dropLarge
	failed       error         // a split was not applied, so later entries must not be

	turn     sync.Mutex // held during Apply, Query, Flush and Reload
	released bool       // close was called; guarded by turn
	replaced int        // number of received states; guarded by turn
	watchers []*watcher // guarded by turn

	mu       sync.Mutex
	advanced chan struct{}    // closed and replaced when the position advances; nil if no caller waits
	received *storage.Install // a complete state that Restore will install
}

func openMachine(cfg Config) (*machine, error) {
	state := &store{Shard: cfg.State}
	m, err := fsm.Open(cfg.Registry.WithStacks(debug.Stack), state)
	if err != nil {
		return nil, err
	}

	return &machine{
		Machine: m, meter: meter{registry: cfg.Registry, cpuTime: cfg.CPUTime}, state: state, children: cfg.Children, log: cfg.Durability, entryStore: cfg.Log,
		sync: cfg.Sync, onApplied: cfg.OnApplied, onCommit: cfg.OnCommit, onFatal: cfg.OnFatal, timed: cfg.Tracer != nil,
		grown: make(chan struct{}, 1),
	}, nil
}

// timedOutcome is the outcome of an entry, with the times at which its batch was applied.
type timedOutcome struct {
	outcome    *fsm.Outcome
	begin, end time.Time
}

// ApplyBatch implements raft.BatchingFSM. It returns an *fsm.Outcome or a timedOutcome for each entry.
func (m *machine) ApplyBatch(logs []*raft.Log) []any {
	answers := make([]any, len(logs))
	if err := m.durable(logs[len(logs)-1].Index); err != nil {
		m.onFatal(fmt.Errorf("apply: %w", err))
		return answers
	}

	if m.onCommit != nil {
		m.onCommit(logs)
	}

	for done := 0; done < len(logs); {
		n, err := m.applySome(logs[done:], answers[done:])
		if err != nil {
			m.onFatal(fmt.Errorf("apply: %w", err))
			break
		}
		done += n
	}

	m.countLarge(logs)
	return answers
}

// applySome handles the first entries, and returns how many.
func (m *machine) applySome(logs []*raft.Log, answers []any) (n int, _ error) {
	if m.halted.Load() != nil {
		return 1, m.whileHalted(logs[0])
	}

	n = slices.IndexFunc(logs, isSplit)
	if n < 0 {
		n = len(logs)
	}

	n = max(n, 1) // a split is applied alone
	err := m.apply(logs[:n], answers)
	if fault := m.halted.Load(); fault != nil { // a later entry of the batch may be its Skip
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

func (m *machine) apply(logs []*raft.Log, answers []any) error {
	if m.failed != nil {
		return m.failed
	}

	if isSplit(logs[0]) {
		var release func()
		if release, m.failed = m.reserveChild(logs[0]); m.failed != nil {
			return m.failed
		}
		if m.state.reserved = release != nil; m.state.reserved {
			defer release()
		}
	}

	m.entries = m.entries[:0]
	for _, l := range logs {
		m.entries = append(m.entries, logEntry(l))
	}

	m.turn.Lock()
	begin := time.Now()
	var outcomes []fsm.Outcome
	var err error
	m.meter.work(func() { outcomes, err = m.Machine.Apply(m.entries) })

	if fault, ok := errors.AsType[*fsm.Fault](err); ok {
		err = m.halt(fault)
	}
	if err == nil && len(m.watchers) > 0 {
		m.tell(outcomes)
	}
	if err == nil && len(outcomes) > 0 && outcomes[0].Split {
		m.gap()
	}
	m.turn.Unlock()

	if err != nil {
		return err
	}

	quiet := true
	for i := range outcomes {
		answers[i], quiet = &outcomes[i], quiet && outcomes[i].Quiet
		if m.timed {
			answers[i] = timedOutcome{&outcomes[i], begin, time.Now()}
		}
	}

	m.moved(quiet)
	return nil
}

// durable waits until an entry is on this replica's disk. Raft may already have counted this replica for the quorum, so
// a committed entry may be on too few disks.
func (m *machine) durable(index uint64) error {
	if m.log == nil || m.log.Durable() >= index || inject.On(inject.CountUnsynced) {
		return nil
	}
	done := make(chan error, 1)
	m.log.When(index, func(err error) { done <- err })
	return <-done
}

// Apply implements raft.FSM.
func (m *machine) Apply(l *raft.Log) any { return m.ApplyBatch([]*raft.Log{l})[0] }

func (m *machine) moved(quiet bool) {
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

// wait waits until the state includes the entry at index.
func (m *machine) wait(ctx context.Context, index uint64) error {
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
	m.turn.Lock()
	defer m.turn.Unlock()

	if err := m.Flush(); err != nil {
		m.onFatal(err)
		return err
	}
	return nil
}

// storeFor writes the changes that queries could read to the state database, and returns the position that it covers for
// them. A scan of one data type does not make a shard write the busy rows of another.
func (m *machine) storeFor(calls []fsm.Call) (fsm.Applied, error) {
	m.turn.Lock()
	at := m.Applied()
	unstored := m.Unstored(calls)
	m.turn.Unlock()

	if unstored {
		return fsm.Applied{}, m.flushInSteps()
	}
	return at, m.state.Written()
}

// view returns a view of the state database, unless the replica is closed: its state may then have been deleted.
func (m *machine) view() (kv.View, error) {
	m.turn.Lock()
	defer m.turn.Unlock()
	if m.released {
		return nil, fsm.ErrClosed
	}
	return m.state.View(), nil
}

// query answers calls from memory; see fsm.Machine.Query.
func (m *machine) query(calls []fsm.Call) (results []fsm.Result, applied fsm.Applied, err error) {
	m.turn.Lock()
	defer m.turn.Unlock()

	if m.released {
		return nil, fsm.Applied{}, fsm.ErrClosed
	}

	m.meter.sample(calls)
	m.meter.work(func() { results, applied, err = m.Query(calls) })
	if err != nil {
		return nil, fsm.Applied{}, fmt.Errorf("query: %w", err)
	}
	return results, applied, nil
}

// close releases the state machine after Raft has stopped.
func (m *machine) close() error {
	m.turn.Lock()
	defer m.turn.Unlock()
	m.released = true
	return errors.Join(m.Flush(), m.Close())
}

// Snapshot implements raft.FSM. There is nothing to copy, see snapshot.go. After it, Raft truncates the log.
func (m *machine) Snapshot() (raft.FSMSnapshot, error) {
	if m.sending.busy() {
		return nil, errSending
	}
	if m.halted.Load() != nil { // Raft takes the entries for applied, and would delete them
		return nil, errHalted
	}
	if inject.On(inject.TruncateEarly) {
		return fence{func() error { return nil }}, nil
	}

	at := m.position()
	return fence{func() error { return m.makeDurable(at) }}, nil
}

// position is how far a machine has come, and with which state.
type position struct {
	index    uint64
	replaced int
}

func (m *machine) position() position {
	m.turn.Lock() // a halt passes through earlier entries
	defer m.turn.Unlock()
	return position{m.Applied().Index, m.replaced}
}

var errOutdated = errors.New("the state was replaced or taken back during the snapshot")

// makeDurable makes the state up to a position survive a power cut. Commands go on meanwhile.
func (m *machine) makeDurable(at position) error {
	if err := m.flushInSteps(); err != nil {
		return err
	}
	if err := m.sync(); err != nil {
		return err
	}

	// Raft would record the old position, although a received state has a later one.
	if now := m.position(); now.index < at.index || now.replaced != at.replaced {
		return errOutdated
	}
	return nil
}

// flushInSteps is like flush, but lets commands run in between.
func (m *machine) flushInSteps() error {
	for first, more := true, true; more; first = false {
		var err error
		if more, err = m.flushSome(first); err != nil {
			return err
		}
		runtime.Gosched()
	}
	return m.state.Written()
}

func (m *machine) flushSome(begin bool) (more bool, err error) {
	m.turn.Lock()
	defer m.turn.Unlock()

	if m.released {
		return false, fsm.ErrClosed
	}
	if more, err = m.FlushSome(begin); err != nil {
		m.onFatal(err)
	}
	return more, err
}

// fence is the snapshot of a state that needs no copy. When it is synced, Raft may truncate the log.
type fence struct{ sync func() error }

func (f fence) Persist(sink raft.SnapshotSink) error {
	if err := f.sync(); err != nil {
		_ = sink.Cancel()
		return err
	}
	return sink.Close()
}

func (f fence) Release() {}

// Restore implements raft.FSM. It installs the received state.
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

	if err := m.restored(); err != nil {
		m.onFatal(fmt.Errorf("restore: %w", err))
		return err
	}

	m.moved(false)
	return nil
}

// replace installs a received state in place of the old one. Nothing may be flushed in between, because the changes in
// memory belong to the old state.
func (m *machine) replace(in *storage.Install) error {
	m.turn.Lock()
	defer m.turn.Unlock()

	if err := m.Wait(); err != nil { // otherwise a running write of the old state could end after the install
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

	m.replaced++
	m.halted.Store(nil)
	m.gap()
	return nil
}

// keep stores a complete received state for Restore, and discards an earlier one.
func (m *machine) keep(in *storage.Install) error {
	m.mu.Lock()
	old := m.received
	m.received = in
	m.mu.Unlock()

	if old != nil {
		return old.Discard()
	}
	return nil
}
