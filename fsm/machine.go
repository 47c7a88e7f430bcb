package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Store is the part of the node's state database that belongs to one shard.
type Store interface {
	NewBatch() kv.Batch
	View() kv.View
}

// LogEntry is a committed Raft log entry: either a command or a configuration.
type LogEntry struct {
	Index, Term uint64
	// Data is the encoded Entry. It is nil for configurations.
	Data []byte
	// Configuration is the encoded Raft configuration. It is nil for commands.
	Configuration []byte
}

// Applied is the position of a state machine in the log, with the counters that are stored with it.
type Applied struct {
	Index, Term uint64
	Time        Time
	// Clients and OneShots are the numbers of client records; OneShots counts those with ids made by OneShot.
	Clients, OneShots uint64
	// ConfigIndex and Configuration are the index and content of the last configuration entry.
	ConfigIndex   uint64
	Configuration []byte
	Half          Half
	// Rewind is zero unless shard time is being set back.
	Rewind Rewind
	Outage Outage
}

// Machine is the replicated state machine of one shard. Apply, Flush, Reload and Query must not run concurrently;
// Applied and NextExpiry may be called at any time.
//
// The Raft log is durable, so Apply does not write its changes at once. It collects them in memory and writes them to
// the store together with the applied index (I3), when there are many or when Flush is called. So a row that changes a
// thousand times a second is written only once every few seconds. Encoding all changed rows at once would delay
// commands, so each Apply encodes some of them. A row that is about to change is encoded first.
type Machine struct {
	reg   *Registry
	store Store

	// Used only by the methods that must not run concurrently.
	batch         kv.Batch // changes that are not in the store yet, except those in rows and windows
	sealed        kv.Batch // the previous batch while some of its rows are not encoded yet, or nil
	touched       typeSet  // the types that have changed since the last flush began
	sealedTouched typeSet  // the types that sealed changes
	direct        int      // number of writes to batch
	unflushed     int      // size of the log entries whose effects are not in the store yet, in bytes
	large         int      // the part of unflushed that is in calls of at least bulkBytes
	applied       Applied
	restore       Restore
	rows          *rowCache
	clients       map[[16]byte]*client
	windows       []changedWindow
	swept         Time // no entry of the expiry index is earlier
	next          Time // at most the earliest time in the expiry index; 0 if the index is empty
	key           []byte
	value         []byte
	request       any     // last reusable request, for Command
	events        []Event // emitted by the entry being applied
	onSum         func(index uint64, e *Entry, view kv.View)
	clientBytes   int // memory used by clients
	at            progress
	skips         []Place
	failed        error // why the machine stopped: the state may include half an entry and must not be written to the store

	published  atomic.Pointer[Applied]
	nextExpiry atomic.Int64
	budget     atomic.Pointer[Registry] // reg, for CacheUse
	cached     []atomic.Int64           // bytes of rows, in the order of Registry.Types
}

// Open returns a machine that continues after the last entry in the store.
func Open(reg *Registry, store Store) (*Machine, error) {
	m := &Machine{reg: reg, store: store, cached: make([]atomic.Int64, len(reg.types))}
	m.budget.Store(reg)
	if err := m.Reload(); err != nil {
		return nil, fmt.Errorf("open state machine: %w", err)
	}
	return m, nil
}

// Reload discards everything in memory and reads the store again. Call it after a snapshot has replaced the store's
// content.
func (m *Machine) Reload() error {
	// Pending changes belong to the old content. The batch may also keep one of its files open, so it must be closed.
	m.sealed, m.failed = nil, errors.New("the store was not read")
	if m.batch != nil {
		if err := m.batch.Close(); err != nil {
			return err
		}
	}

	view := m.store.View()
	defer view.Close()

	applied, err := ReadApplied(view)
	if err != nil {
		return err
	}
	if inject.On(inject.ApplyTwice) {
		applied.Index -= min(applied.Index, 3)
	}
	if m.restore, err = ReadRestore(view); err != nil {
		return err
	}

	m.applied = applied
	m.swept = 0
	m.rows = newRowCache(m.reg.memory.rows)
	m.clients = make(map[[16]byte]*client)
	m.windows = nil

	if err := m.rows.findEmpty(view); err != nil {
		return err
	}

	m.clientBytes = 0
	m.events = nil
	m.batch = m.store.NewBatch()
	m.direct = 0
	m.unflushed = 0
	m.touched = typeSet{}
	m.large = 0

	if m.next, err = firstExpiry(view, 0); err != nil {
		return err
	}

	m.failed = nil
	m.publish()
	return nil
}

// Applied returns the position after the last call of Apply.
func (m *Machine) Applied() Applied { return *m.published.Load() }

// NextExpiry returns the shard time at which the next Sweep entry is useful, or 0 if no row expires.
func (m *Machine) NextExpiry() Time { return Time(m.nextExpiry.Load()) }

func (m *Machine) publish() {
	applied := m.applied
	m.published.Store(&applied)

	if applied.Rewinding() { // sweeps carry it out
		m.nextExpiry.Store(int64(applied.Time))
	} else {
		m.nextExpiry.Store(int64(m.next))
	}

	m.publishCacheUse()
}

// Apply executes committed entries in order, publishes the new position and returns one outcome for each entry. Entries
// that were applied before are skipped, and their outcomes have no frames. With an error, it returns the outcomes of
// the entries before the one that failed. Unless that error is a *Fault, the node must stop.
func (m *Machine) Apply(entries []LogEntry) ([]Outcome, error) {
	if m.failed != nil {
		return nil, m.failed
	}

	changed := m.rows.dirty
	outcomes := make([]Outcome, len(entries))
	for i := range entries {
		e := &entries[i]
		outcomes[i].Index = e.Index
		if e.Index <= m.applied.Index {
			continue // I3: applied before a restart
		}

		if err := m.applyEntry(e, &outcomes[i]); err != nil {
			m.failed = err
			if _, named := errors.AsType[*Fault](err); !named {
				m.failed = fmt.Errorf("apply entry %d: %w", e.Index, err)
			}
			return outcomes[:i], m.failed
		}

		outcomes[i].Events = m.events
		m.events = nil
		m.unflushed += 1 + len(e.Data)
	}

	m.encodeSome(max(minEncoded, 2*(m.rows.dirty-changed)))
	if m.mustFlush() {
		if err := m.beginFlush(); err != nil {
			return nil, err
		}
	}

	m.publish()
	return outcomes, nil
}

// mustFlush reports whether the changes in memory have reached a limit.
func (m *Machine) mustFlush() bool {
	limit := &m.reg.memory
	return m.unflushed >= limit.log || m.large >= maxLarge || m.direct+m.rows.dirty >= limit.changes || m.rows.full()
}

// Flush writes all changes and the applied index to the store in one batch (I3). Call it before reading from the store.
func (m *Machine) Flush() error {
	if err := m.beginFlush(); err != nil {
		return err
	}
	m.encodeSome(-1)
	return m.Wait()
}

// FlushSome takes a short step of a flush and reports whether there is another one. begin is set for the first step. Entries
// may be applied between the steps. The last step does not wait for the store.
func (m *Machine) FlushSome(begin bool) (more bool, _ error) {
	if begin {
		if err := m.beginFlush(); err != nil {
			return false, err
		}
	}

	m.encodeSome(minEncoded)
	return m.sealed != nil, nil
}

// Wait waits for writes to the store that are under way. It does not start one.
func (m *Machine) Wait() error {
	if err := m.batch.Wait(); err != nil {
		return fmt.Errorf("commit applied entries: %w", err)
	}
	return nil
}

// beginFlush starts a write of all changes to the store and returns without waiting for it. Changed rows are not
// encoded here but later by encodeSome, so that commands can be applied meanwhile.
func (m *Machine) beginFlush() error {
	if m.failed != nil {
		return m.failed
	}
	if m.unflushed == 0 {
		return nil
	}

	m.encodeSome(-1)
	m.flushWindows()
	m.value = appendApplied(m.value[:0], &m.applied)
	m.batch.Set([]byte(keyApplied), m.value)

	next, err := m.batch.Next()
	if err != nil {
		return fmt.Errorf("commit applied entries: %w", err)
	}

	m.rows.freeze(m.batch)
	m.batch, m.sealed, m.direct, m.unflushed = next, m.batch, 0, 0
	m.touched, m.sealedTouched = typeSet{}, m.touched
	m.large = 0
	return nil
}

// minEncoded is the minimum number of rows of the previous batch that each Apply encodes. It also encodes at least two
// for each row that it changes, so that the previous batch is complete before the next one is as large.
const minEncoded = 256

// encodeSome encodes up to most rows of the previous batch, or all if most is negative, and commits the batch when it
// is complete.
func (m *Machine) encodeSome(most int) {
	if m.sealed != nil && m.rows.encodeSome(most) {
		m.sealed.Commit()
		m.sealed = nil
	}
}

// Close releases the machine's resources. Changes that were not flushed are still in the log.
func (m *Machine) Close() error { return m.batch.Close() }

func (m *Machine) applyEntry(e *LogEntry, out *Outcome) error {
	if e.Configuration != nil {
		m.applied.Index, m.applied.Term, m.applied.ConfigIndex = e.Index, e.Term, e.Index
		m.applied.Configuration = append([]byte(nil), e.Configuration...)
		m.set([]byte(keyConfiguration), appendConfiguration(nil, &m.applied))
		return nil
	}

	m.at = progress{Place: Place{Index: e.Index}}
	if m.enter(0, 0) {
		m.applied.Index = e.Index
		m.applied.Term = e.Term
		return nil
	}

	entry, err := DecodeEntry(e.Data)
	if err != nil {
		return m.fault(err)
	}

	if err := m.reg.checkLevel(&entry); err != nil {
		return err
	}

	before := m.applied
	m.applied.Index = e.Index
	m.applied.Term = e.Term
	if !m.applied.Rewinding() {
		m.applied.Time = max(m.applied.Time, entry.Time) // I2
	}

	out.Time = m.applied.Time
	tx := Tx{m: m, index: m.applied.Index, level: entry.Level}

	switch entry.Kind {
	case Sweep:
		step := m.sweep
		if m.applied.Rewinding() {
			step = m.rewindSome
		}
		return m.fault(contain(m.reg.stack, func() error { return step(&tx) }))
	case TermStart:
		if entry.Level >= RulesLevel {
			m.beginTerm(before.Time)
		}
		return nil
	case SetBack:
		m.beginRewind(entry.Time)
		return nil
	case Split:
		return m.split(entry.Division, before, out)
	case Checksum:
		return m.checksum(&entry)
	case Skip:
		return m.confirmSkip(entry.Skipping)
	}

	return m.fault(contain(m.reg.stack, func() error { return m.applyFrames(&tx, entry.Frames, out) }))
}

func (m *Machine) applyFrames(tx *Tx, frames []Frame, out *Outcome) error {
	if len(frames) == 0 {
		return nil
	}

	out.Frames, out.Quiet = make([]FrameOutcome, len(frames)), m.quiet(frames)
	for i := range frames {
		if m.enter(i+1, 0) {
			out.Frames[i] = FrameOutcome{Code: Unapplied, Message: skippedMessage, Index: m.applied.Index, Time: m.applied.Time}
			continue
		}
		if err := m.applyFrame(tx, &frames[i], &out.Frames[i]); err != nil {
			return err
		}
	}

	return nil
}

func (m *Machine) quiet(frames []Frame) bool {
	for i := range frames {
		for _, call := range frames[i].Calls {
			if t := m.reg.byID[call.Type]; t == nil || !t.Quiet {
				return false
			}
		}
	}
	return true
}

// set and del write to the batch and count the writes.
func (m *Machine) set(key, value []byte) {
	m.batch.Set(key, value)
	m.touch(key)
	m.direct++
}

func (m *Machine) del(key []byte) {
	m.batch.Delete(key)
	m.touch(key)
	m.direct++
}

// ReadApplied reads the position from a consistent view of a shard. It is zero if the shard is empty.
func ReadApplied(r kv.Reader) (Applied, error) {
	var a Applied
	value, err := r.Get([]byte(keyApplied))
	if errors.Is(err, kv.ErrNotFound) {
		return a, nil
	}
	if err != nil {
		return a, fmt.Errorf("read applied index: %w", err)
	}

	d := wire.NewDecoder(value)
	a.Index, a.Term, a.Time, a.Clients = d.Uvarint(), d.Uvarint(), Time(d.Varint()), d.Uvarint()
	if len(d.Rest()) > 0 {
		a.OneShots = d.Uvarint()
	}
	if len(d.Rest()) > 0 {
		a.Rewind = Rewind{From: Time(d.Varint()), To: Time(d.Varint())}
	}
	if len(d.Rest()) > 0 {
		a.Outage = Outage{From: Time(d.Varint()), To: Time(d.Varint()), CalmFrom: Time(d.Varint()), CalmTo: Time(d.Varint())}
	}

	if err := d.End("applied index"); err != nil {
		return Applied{}, err
	}
	if a.Half, err = readHalf(r); err != nil {
		return Applied{}, err
	}

	value, err = r.Get([]byte(keyConfiguration))
	if errors.Is(err, kv.ErrNotFound) {
		return a, nil
	}
	if err != nil {
		return Applied{}, fmt.Errorf("read configuration: %w", err)
	}

	d = wire.NewDecoder(value)
	a.ConfigIndex = d.Uvarint()
	a.Configuration = append([]byte(nil), d.Rest()...)
	if d.Bad() {
		return Applied{}, fmt.Errorf("%w: configuration", ErrCorrupt)
	}
	return a, nil
}

func appendApplied(dst []byte, a *Applied) []byte {
	dst = binary.AppendUvarint(dst, a.Index)
	dst = binary.AppendUvarint(dst, a.Term)
	dst = binary.AppendVarint(dst, int64(a.Time))
	dst = binary.AppendUvarint(dst, a.Clients)

	// The remaining fields are optional, but each needs the ones before it.
	hasOutage := a.Outage != Outage{}
	if a.OneShots != 0 || a.Rewinding() || hasOutage {
		dst = binary.AppendUvarint(dst, a.OneShots)
	}
	if a.Rewinding() || hasOutage {
		dst = binary.AppendVarint(binary.AppendVarint(dst, int64(a.Rewind.From)), int64(a.Rewind.To))
	}

	if hasOutage {
		for _, t := range [...]Time{a.Outage.From, a.Outage.To, a.Outage.CalmFrom, a.Outage.CalmTo} {
			dst = binary.AppendVarint(dst, int64(t))
		}
	}
	return dst
}

func appendConfiguration(dst []byte, a *Applied) []byte {
	return append(binary.AppendUvarint(dst, a.ConfigIndex), a.Configuration...)
}
