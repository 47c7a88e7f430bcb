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

// LogEntry is a committed Raft log entry: either a normal entry or a configuration change.
type LogEntry struct {
	Index, Term uint64
	// Data is the encoded Entry. It is nil for a configuration change.
	Data []byte
	// Configuration is the encoded Raft configuration. It is nil for a normal entry.
	Configuration []byte
}

// Applied is the position of a state machine in the log, together with the shard-wide state at that position.
type Applied struct {
	Index, Term uint64
	Time        Time
	// Clients and OneShots are the numbers of client records (stored client windows; see window.go) that count against
	// MaxClients and MaxOneShots.
	Clients, OneShots uint64
	// ConfigIndex and Configuration are the index and content of the last configuration entry.
	ConfigIndex   uint64
	Configuration []byte
	// LastSplit describes the shard's last split, which determines the hash slots that the shard owns.
	LastSplit SplitState
	// Rewind is zero unless shard time is being set back.
	Rewind Rewind
	// Outage is the latest period in which the shard may have had no leader.
	Outage Outage
}

// Machine is the replicated state machine of one shard. Applied, NextExpiry and CacheUsage may be called at any time, from
// any goroutine. The caller must serialize calls to all other methods.
//
// The Raft log is already durable, so Apply does not write its changes immediately. It buffers them in memory and flushes
// them to the store together with the applied index (invariant I3 in doc.go), when a memory limit is reached or when Flush is
// called. A frequently updated row is therefore written once per flush, not once per update. After a crash, the unflushed
// entries are applied again.
//
// Encoding all dirty rows at once would stall commands, so a flush is incremental. It freezes the current batch and its
// dirty rows, and each later Apply encodes some of those rows. A frozen row that is about to change is encoded first. The
// frozen batch is committed when all its rows have been encoded.
type Machine struct {
	// No mutex guards these fields: the caller serializes access. Only the atomic fields at the end may be used concurrently.
	reg   *Registry
	store Store

	// Replicated state that is kept decoded.
	applied Applied
	restore Restore

	// Changes that are not in the store yet.
	batch          kv.Batch // pending writes, except for dirty rows and dirty window slots
	frozenBatch    kv.Batch // the previous batch while some of its rows are not encoded yet, or nil
	touchedTypes   typeSet  // the data types that have changed since the last flush began
	frozenTouched  typeSet  // the data types that frozenBatch changes
	batchWrites    int      // number of writes to batch
	unflushedBytes int      // size of the log entries, and of large results, since the last flush began
	largeBytes     int      // the part of unflushedBytes that is in calls of at least bulkBytes

	// Write-back caches.
	rows        *rowCache
	clients     map[[16]byte]*client // decoded windows, by client id
	clientBytes int                  // estimated memory used by clients
	dirtySlots  []slotRef            // window slots that are not in batch yet

	// Bounds of the expiry index.
	sweptTo        []byte // the index has no entry before this key, so sweeps start here
	earliestExpiry Time   // a lower bound on the earliest time in the index; 0 if the index is empty

	// The entry being applied.
	current progress
	events  []Event // emitted so far

	// Reused to avoid allocations.
	keyBuf   []byte
	valueBuf []byte
	request  any // the last reusable request; see Command

	onChecksum func(index uint64, e *Entry, view kv.View)
	skips      []LogPosition // see Skip
	failed     error         // why the machine stopped: the state may include a partly applied entry, so it must not be flushed

	// Published for other goroutines.
	published    atomic.Pointer[Applied]
	nextExpiry   atomic.Int64
	publishedReg atomic.Pointer[Registry] // reg, for CacheUsage
	cacheBytes   []atomic.Int64           // size of the cached rows, in the order of Registry.Types
}

// Open returns a machine that resumes after the last entry whose effects are in the store.
func Open(reg *Registry, store Store) (*Machine, error) {
	m := &Machine{reg: reg, store: store, cacheBytes: make([]atomic.Int64, len(reg.types))}
	m.publishedReg.Store(reg)
	if err := m.Reload(); err != nil {
		return nil, fmt.Errorf("open state machine: %w", err)
	}
	return m, nil
}

// Reload discards everything in memory and reads the store again. Call it after a snapshot has replaced the store's
// content.
func (m *Machine) Reload() error {
	// Discard the pending changes, which were based on the store's old content. Close the batch, because it may keep a file of
	// the old store open.
	m.frozenBatch = nil
	m.failed = errors.New("the store was not read") // cleared on success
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
	m.sweptTo = []byte(prefixExpiry)
	m.rows = newRowCache(m.reg.memory.rows)
	m.clients = make(map[[16]byte]*client)
	m.clientBytes = 0
	m.dirtySlots = nil

	if err := m.rows.markEmptyTypes(view); err != nil {
		return err
	}

	m.events = nil
	m.batch = m.store.NewBatch()
	m.batchWrites = 0
	m.unflushedBytes = 0
	m.touchedTypes = typeSet{}
	m.largeBytes = 0

	if m.earliestExpiry, err = firstExpiry(view, m.sweptTo); err != nil {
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

// publish updates the values that other goroutines may read.
func (m *Machine) publish() {
	applied := m.applied
	m.published.Store(&applied)

	// A rewind advances only through Sweep entries, so during a rewind the next Sweep entry is due immediately.
	if applied.Rewinding() {
		m.nextExpiry.Store(int64(applied.Time))
	} else {
		m.nextExpiry.Store(int64(m.earliestExpiry))
	}

	m.publishCacheUsage()
}

// Apply executes committed entries in order, publishes the new position and returns one outcome for each entry. Entries
// that were already applied are skipped, and their outcomes have no frames.
//
// If an entry fails, Apply returns the outcomes of the entries before it, and the machine is unusable until Reload. A
// *Fault halts only this replica. After any other error the node must stop.
func (m *Machine) Apply(entries []LogEntry) ([]Outcome, error) {
	if m.failed != nil {
		return nil, m.failed
	}

	dirtyBefore := m.rows.dirty
	outcomes := make([]Outcome, len(entries))
	for i := range entries {
		e := &entries[i]
		outcomes[i].Index = e.Index
		if e.Index <= m.applied.Index {
			continue // I3: applied before a restart
		}

		if err := m.applyEntry(e, &outcomes[i]); err != nil {
			m.failed = err
			if _, isFault := errors.AsType[*Fault](err); !isFault {
				m.failed = fmt.Errorf("apply entry %d: %w", e.Index, err)
			}
			return outcomes[:i], m.failed
		}

		outcomes[i].Events = m.events
		m.events = nil
		m.unflushedBytes += 1 + len(e.Data)
	}

	// Advance the flush in progress, if any. See minEncoded for the rate.
	m.encodeSome(max(minEncoded, 2*(m.rows.dirty-dirtyBefore)))
	if m.mustFlush() {
		if err := m.beginFlush(); err != nil {
			return nil, err
		}
	}

	m.publish()
	return outcomes, nil
}

// mustFlush reports whether the buffered changes have reached one of their limits.
func (m *Machine) mustFlush() bool {
	limit := &m.reg.memory
	tooManyBytes := m.unflushedBytes >= limit.log || m.largeBytes >= maxUnflushedLargeBytes
	tooManyChanges := m.batchWrites+m.rows.dirty >= limit.changes
	return tooManyBytes || tooManyChanges || m.rows.full()
}

// Flush writes all changes and the applied index to the store in one batch (I3), and waits for the commit. Call it before
// reading from the store.
func (m *Machine) Flush() error {
	if err := m.beginFlush(); err != nil {
		return err
	}
	m.encodeSome(allRows)
	return m.Wait()
}

// FlushStep performs one short step of a flush and reports whether more steps remain. Set begin for the first step.
// Entries may be applied between steps. The last step starts the commit but does not wait for it; see Wait.
func (m *Machine) FlushStep(begin bool) (more bool, _ error) {
	if begin {
		if err := m.beginFlush(); err != nil {
			return false, err
		}
	}

	m.encodeSome(flushStepRows)
	return m.frozenBatch != nil, nil
}

// Wait waits for the commit to the store that is in progress, if any. It does not start a flush.
func (m *Machine) Wait() error {
	if err := m.batch.Wait(); err != nil {
		return fmt.Errorf("commit applied entries: %w", err)
	}
	return nil
}

// beginFlush freezes the current batch and starts a new one. The dirty rows are encoded later, by encodeSome, so that
// commands can be applied in the meantime.
func (m *Machine) beginFlush() error {
	if m.failed != nil {
		return m.failed
	}
	if m.unflushedBytes == 0 {
		return nil
	}

	// Only one batch can be frozen at a time, so finish the previous flush.
	m.encodeSome(allRows)

	m.flushWindows()
	m.valueBuf = appendApplied(m.valueBuf[:0], &m.applied)
	m.batch.Set([]byte(keyApplied), m.valueBuf)

	next, err := m.batch.Next()
	if err != nil {
		return fmt.Errorf("commit applied entries: %w", err)
	}

	m.rows.freeze(m.batch)
	m.frozenBatch = m.batch
	m.frozenTouched = m.touchedTypes

	m.batch = next
	m.touchedTypes = typeSet{}
	m.batchWrites = 0
	m.unflushedBytes = 0
	m.largeBytes = 0
	return nil
}

// minEncoded is the minimum number of frozen rows that each Apply encodes. Apply also encodes at least two frozen rows
// for each row that it makes dirty, so that the frozen batch is complete before the next batch grows to the same size.
// The minimum is small because all replicas flush at the same moment, and would otherwise slow down their commands together.
const minEncoded = 32

// flushStepRows is the number of frozen rows that FlushStep encodes.
const flushStepRows = 256

// allRows is the limit that makes encodeSome encode every frozen row.
const allRows = -1

// encodeSome encodes up to limit rows of the frozen batch, and starts to commit the batch once it is complete.
func (m *Machine) encodeSome(limit int) {
	if m.frozenBatch != nil && m.rows.encodeSome(limit) {
		m.frozenBatch.Commit()
		m.frozenBatch = nil
	}
}

// Close releases the machine's resources. Unflushed changes are discarded; they can be recovered from the log.
func (m *Machine) Close() error { return m.batch.Close() }

// applyEntry applies one log entry and writes its outcome to out.
func (m *Machine) applyEntry(e *LogEntry, out *Outcome) error {
	if e.Configuration != nil {
		m.applied.Index = e.Index
		m.applied.Term = e.Term
		m.applied.ConfigIndex = e.Index
		m.applied.Configuration = append([]byte(nil), e.Configuration...)
		m.set([]byte(keyConfiguration), appendConfiguration(nil, &m.applied))
		return nil
	}

	// An operator may have skipped the whole entry. Check that before decoding it, because a decoding failure may be the reason
	// for the skip.
	m.current = progress{LogPosition: LogPosition{Index: e.Index}}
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
		return m.fault(catchPanic(m.reg.stack, func() error { return step(&tx) }))
	case TermStart:
		if entry.Level >= RulesLevel {
			m.beginTerm(before.Time)
		}
		return nil
	case StartRewind:
		m.beginRewind(entry.Time)
		return nil
	case Split:
		return m.split(entry.Split, before, out)
	case Checksum:
		return m.checksum(&entry)
	case Skip:
		return m.confirmSkip(entry.Skip)
	}

	return m.fault(catchPanic(m.reg.stack, func() error { return m.applyFrames(&tx, entry.Frames, out) }))
}

func (m *Machine) applyFrames(tx *Tx, frames []Frame, out *Outcome) error {
	if len(frames) == 0 {
		return nil
	}

	out.Frames = make([]FrameOutcome, len(frames))
	out.Quiet = m.allQuiet(frames)

	for i := range frames {
		if m.enter(i+1, 0) {
			out.Frames[i] = m.rejection(Unapplied, skippedMessage)
			continue
		}
		if err := m.applyFrame(tx, &frames[i], &out.Frames[i]); err != nil {
			return err
		}
	}

	return nil
}

// allQuiet reports whether every call in frames belongs to a data type with Type.Quiet, or only writes the record of an
// idempotency key.
func (m *Machine) allQuiet(frames []Frame) bool {
	for i := range frames {
		for _, call := range frames[i].Calls {
			if frames[i].hasIdempotencyKey() && call.Type == 0 && (call.Op == 0 || call.IsEcho()) {
				continue
			}
			if t := m.reg.byID[call.Type]; t == nil || !t.Quiet {
				return false
			}
		}
	}
	return true
}

// set and del write directly to the batch, bypassing the row cache, and count the write toward the next flush.
func (m *Machine) set(key, value []byte) {
	m.batch.Set(key, value)
	m.touch(key)
	m.batchWrites++
}

func (m *Machine) del(key []byte) {
	m.batch.Delete(key)
	m.touch(key)
	m.batchWrites++
}

// ReadApplied reads the applied position from a consistent view of a shard. It returns the zero value for an empty shard.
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
	a.Index = d.Uvarint()
	a.Term = d.Uvarint()
	a.Time = Time(d.Varint())
	a.Clients = d.Uvarint()

	// The remaining fields are optional; see appendApplied.
	if len(d.Rest()) > 0 {
		a.OneShots = d.Uvarint()
	}
	if len(d.Rest()) > 0 {
		a.Rewind = Rewind{From: Time(d.Varint()), To: Time(d.Varint())}
	}
	if len(d.Rest()) > 0 {
		a.Outage = Outage{From: Time(d.Varint()), To: Time(d.Varint()), AvailableFrom: Time(d.Varint()), AvailableTo: Time(d.Varint())}
	}

	if err := d.Finish("applied index"); err != nil {
		return Applied{}, err
	}
	if a.LastSplit, err = readSplitState(r); err != nil {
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
	if d.Failed() {
		return Applied{}, fmt.Errorf("%w: configuration", ErrCorrupt)
	}
	return a, nil
}

func appendApplied(dst []byte, a *Applied) []byte {
	dst = binary.AppendUvarint(dst, a.Index)
	dst = binary.AppendUvarint(dst, a.Term)
	dst = binary.AppendVarint(dst, int64(a.Time))
	dst = binary.AppendUvarint(dst, a.Clients)

	// The remaining fields are optional. They are positional, so writing one requires writing all that precede it.
	hasOutage := a.Outage != Outage{}
	if a.OneShots != 0 || a.Rewinding() || hasOutage {
		dst = binary.AppendUvarint(dst, a.OneShots)
	}
	if a.Rewinding() || hasOutage {
		dst = binary.AppendVarint(binary.AppendVarint(dst, int64(a.Rewind.From)), int64(a.Rewind.To))
	}

	if hasOutage {
		for _, t := range [...]Time{a.Outage.From, a.Outage.To, a.Outage.AvailableFrom, a.Outage.AvailableTo} {
			dst = binary.AppendVarint(dst, int64(t))
		}
	}
	return dst
}

func appendConfiguration(dst []byte, a *Applied) []byte {
	return append(binary.AppendUvarint(dst, a.ConfigIndex), a.Configuration...)
}
