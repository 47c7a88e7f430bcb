package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// A client's window stores the results of its most recent frames, so that a retry gets the results of the first execution.
// The design follows the client sessions in Ongaro, "Consensus: Bridging Theory and Practice", section 6.3, except that
// clients do not register: the first executed frame creates the client's record, which consists of the stored window and
// an entry in the expiry index.
//
// A window is a ring buffer of MaxWindow slots (unrelated to hash slots), and a frame uses slot seq mod MaxWindow. A slot
// may be reused once the client has acknowledged the frame in it. Slots are overwritten in place, so a busy client costs at
// most one small write per frame and leaves no tombstones.

// windowSlot is the stored result of one frame.
type windowSlot struct {
	// Copied from the Frame. seq is 0 in an unused slot.
	seq, ackUpTo uint64
	deadline     Time
	retain       Millis
	fingerprint  uint64

	// The log index and shard time at which the frame was executed.
	index uint64
	time  Time

	// results are in the format of AppendResults. Retries are rare, so the results stay in memory only while the slot is dirty.
	results []byte
	dirty   bool // not written to the batch yet
}

// client is the decoded window of one client.
type client struct {
	hasRecord bool // false until a frame of the client has been recorded
	slots     [MaxWindow]windowSlot
}

// acked returns the highest sequence number that the client has acknowledged in a recorded frame.
func (c *client) acked() uint64 {
	var acked uint64
	for i := range c.slots {
		acked = max(acked, c.slots[i].ackUpTo)
	}
	return acked
}

// expiry returns the time at which the client's record may be deleted: the latest deadline plus retention period of its
// frames. By then, any duplicate of a recorded frame is rejected because of its deadline (invariant I5 in doc.go).
func (c *client) expiry() Time {
	var at Time
	for i := range c.slots {
		s := &c.slots[i]
		if s.seq == 0 {
			continue
		}

		retain := s.retain
		if retain == 0 {
			retain = 2 * MaxDeadline
		}
		at = max(at, s.deadline+Time(retain))
	}
	return at
}

// OneShotClientID derives the id of a one-shot client from a hash. A one-shot client sends only a single request. There is one
// for each idempotency key, and one for each step of a cross-shard operation that runs in another shard. One-shot clients far
// outnumber ordinary clients, so they count against MaxOneShots and cannot exhaust MaxClients.
func OneShotClientID(hash [16]byte) (id [16]byte) {
	copy(id[len(oneShotPrefix):], hash[len(oneShotPrefix):])
	id[len(id)-1] |= 1 // the zero id means no client
	return id
}

// oneShotPrefix starts the id of every one-shot client. One in four billion random ids also has this prefix and is
// treated as a one-shot id.
var oneShotPrefix = [4]byte{}

func isOneShot(id *[16]byte) bool { return [4]byte(id[:4]) == oneShotPrefix }

// FromSDK reports whether an SDK sent the frame. The frames that nodes create have either a one-shot client or no fingerprint.
func (f *Frame) FromSDK() bool { return f.Fingerprint != 0 && !isOneShot(&f.Client) }

// recordCounter returns the shard's count of records for the given client's kind (one-shot or ordinary).
func (m *Machine) recordCounter(id *[16]byte) *uint64 {
	if isOneShot(id) {
		return &m.applied.OneShots
	}
	return &m.applied.Clients
}

// recordLimit returns the limit on the count that recordCounter returns, at a feature level. Records are stored on disk, so
// the limit does not bound memory.
func recordLimit(id *[16]byte, level int) uint64 {
	switch {
	case !isOneShot(id):
		return MaxClients
	case level < IdempotencyLevel:
		return legacyMaxOneShots
	}
	return MaxOneShots
}

func (s *windowSlot) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, s.seq)
	dst = binary.AppendUvarint(dst, s.ackUpTo)
	dst = binary.AppendVarint(dst, int64(s.deadline))
	dst = binary.AppendUvarint(dst, uint64(s.retain))
	dst = binary.LittleEndian.AppendUint64(dst, s.fingerprint)
	dst = binary.AppendUvarint(dst, s.index)
	dst = binary.AppendVarint(dst, int64(s.time))
	return append(dst, s.results...)
}

// decodeSlotHeader decodes a slot except for its results, which it returns still encoded. They alias b.
func decodeSlotHeader(b []byte) (_ windowSlot, results []byte, _ error) {
	d := wire.NewDecoder(b)
	s := windowSlot{seq: d.Uvarint(), ackUpTo: d.Uvarint(), deadline: Time(d.Varint()), retain: Millis(d.Uvarint())}
	s.fingerprint = d.Uint64()
	s.index = d.Uvarint()
	s.time = Time(d.Varint())

	if d.Failed() || s.seq == 0 {
		return windowSlot{}, nil, fmt.Errorf("%w: window slot", ErrCorrupt)
	}
	return s, d.Rest(), nil
}

// decodeWindowSlot decodes a slot, and copies and validates its results.
func decodeWindowSlot(b []byte) (windowSlot, error) {
	s, results, err := decodeSlotHeader(b)
	if err != nil {
		return s, err
	}

	s.results = slices.Clone(results)
	if _, err := DecodeResults(s.results); err != nil {
		return windowSlot{}, err
	}
	return s, nil
}

func appendWindowKey(dst []byte, id [16]byte, slot int) []byte {
	dst = append(dst, prefixWindow...)
	dst = append(dst, id[:]...)
	return append(dst, byte(slot))
}

// clientOverhead is the approximate size of a decoded window in bytes, excluding its results.
const clientOverhead = 1536

// largeResults is the size in bytes above which the results of a frame count toward the next flush, as log entries do.
const largeResults = 64 << 10

// slotRef identifies a slot in the window of a client.
type slotRef struct {
	id   [16]byte
	slot int
}

// flushWindows writes all dirty slots to the batch and drops their results from memory.
func (m *Machine) flushWindows() {
	for _, w := range m.dirtySlots {
		s := &m.clients[w.id].slots[w.slot]
		s.dirty = false
		m.keyBuf = appendWindowKey(m.keyBuf[:0], w.id, w.slot)
		m.valueBuf = s.append(m.valueBuf[:0])
		m.batch.Set(m.keyBuf, m.valueBuf)

		m.clientBytes -= len(s.results)
		s.results = nil
	}

	m.dirtySlots = m.dirtySlots[:0]
}

// loadClient returns the client's window, reading it from the store on a cache miss. A client without a record gets an
// empty window. The call may evict all other clients, so the pointers that earlier calls returned must not be used afterwards.
func (m *Machine) loadClient(id [16]byte) (*client, error) {
	if c, ok := m.clients[id]; ok && m.clientBytes < m.reg.memory.clients {
		return c, nil
	}

	// If the cache is full, evict everything. That is rare, and windows are cheap to read again.
	if m.clientBytes >= m.reg.memory.clients {
		m.flushWindows()
		clear(m.clients)
		m.clientBytes = 0
	}

	c := &client{}
	it, err := m.batch.Iter(appendWindowKey(nil, id, 0), appendWindowKey(nil, id, MaxWindow))
	if err != nil {
		return nil, err
	}
	defer it.Close()

	for it.Next() {
		slot := int(it.Key()[len(it.Key())-1])
		s, _, err := decodeSlotHeader(it.Value())
		if err != nil {
			return nil, err
		}
		c.slots[slot] = s
		c.hasRecord = true
	}

	if err := it.Err(); err != nil {
		return nil, err
	}

	m.clients[id] = c
	m.clientBytes += clientOverhead
	return c, nil
}

// checkWindow decides whether a frame may be executed (I4). It returns nil if so. Otherwise it returns the frame's
// outcome, which is either the stored results or a rejection.
func (m *Machine) checkWindow(c *client, f *Frame) (*FrameOutcome, error) {
	reject := func(code Code, format string, args ...any) (*FrameOutcome, error) {
		outcome := m.rejection(code, fmt.Sprintf(format, args...))
		return &outcome, nil
	}

	// Look for a duplicate before checking the deadline. Otherwise a late retry of an executed frame would get Expired,
	// which tells the client that the frame had no effect.
	s := &c.slots[f.Seq%MaxWindow]
	if s.seq == f.Seq {
		haveFingerprints := s.fingerprint != 0 && f.Fingerprint != 0
		if haveFingerprints && s.fingerprint != f.Fingerprint {
			return reject(Conflict, "frame %d was already used for a different request", f.Seq)
		}
		return m.replay(f.Client, s)
	}

	acked := c.acked()
	switch {
	case f.Seq <= acked || s.seq > f.Seq:
		// The client is done with this frame, so this is a delayed duplicate.
		return reject(Stale, "frame %d was already acknowledged", f.Seq)
	case m.applied.Time > f.Deadline:
		return reject(Expired, "deadline %d passed at shard time %d", f.Deadline, m.applied.Time)
	case s.seq > max(acked, f.AckUpTo):
		// Recording this frame would overwrite results that the client may still need.
		return reject(WindowFull, "frame %d is still unacknowledged", s.seq)
	}

	return nil, nil
}

// replay returns the stored outcome of the frame in slot s of the given client.
func (m *Machine) replay(id [16]byte, s *windowSlot) (*FrameOutcome, error) {
	// Only a dirty slot has its results in memory.
	encoded := s.results
	if !s.dirty {
		value, err := m.batch.Get(appendWindowKey(nil, id, int(s.seq%MaxWindow)))
		if err != nil {
			return nil, err
		}
		if _, encoded, err = decodeSlotHeader(slices.Clone(value)); err != nil {
			return nil, err
		}
	}

	results, err := DecodeResults(encoded)
	return &FrameOutcome{Replayed: true, Index: s.index, Time: s.time, Results: results}, err
}

// recordFrame stores the encoded results of an executed frame in the client's window. If the client has no record yet, it
// creates one and counts it according to recordCharge.
func (m *Machine) recordFrame(c *client, f *Frame, recordCharge charge, results []byte) error {
	// No limit applies to uncounted records, so they get only the default retention period.
	retain := f.Retention
	if recordCharge.uncounted {
		retain = 0
	}

	slot := int(f.Seq % MaxWindow)
	if !c.slots[slot].dirty {
		m.dirtySlots = append(m.dirtySlots, slotRef{f.Client, slot})
	}
	if len(results) > largeResults {
		m.unflushedBytes += len(results)
	}

	m.clientBytes += len(results) - len(c.slots[slot].results)
	c.slots[slot] = windowSlot{
		seq: f.Seq, ackUpTo: f.AckUpTo, deadline: f.Deadline, retain: retain, fingerprint: f.Fingerprint,
		index: m.applied.Index, time: m.applied.Time, results: results, dirty: true,
	}

	if c.hasRecord {
		return nil
	}

	// Only the first frame adds an entry to the expiry index. If later frames extend the record's lifetime, sweepClient
	// reschedules the entry.
	c.hasRecord = true
	m.expireAt(0, recordCharge.append(f.Client[:]), c.expiry())
	return m.countRecord(f.Client, recordCharge, true)
}

// sweepClient deletes a client's record if it has expired, and otherwise schedules the next check. key comes from the
// expiry index and consists of the client id and the encoded charge.
func (m *Machine) sweepClient(key []byte) error {
	if len(key) < 16 {
		return fmt.Errorf("%w: client in the expiry index", ErrCorrupt)
	}

	id := [16]byte(key)
	recordCharge, err := decodeCharge(key[len(id):])
	if err != nil {
		return err
	}

	c, err := m.loadClient(id)
	if err != nil {
		return err
	}
	if !c.hasRecord {
		return nil
	}

	if at := c.expiry(); at > m.applied.Time {
		m.expireAt(0, key, at)
		return nil
	}

	// m.dirtySlots must not refer to the client once it has been removed from the cache.
	if slices.ContainsFunc(c.slots[:], func(s windowSlot) bool { return s.dirty }) {
		m.flushWindows()
	}

	for i := range c.slots {
		m.clientBytes -= len(c.slots[i].results)
		if c.slots[i].seq != 0 {
			m.del(appendWindowKey(nil, id, i))
		}
	}

	m.clientBytes -= clientOverhead
	delete(m.clients, id)
	return m.countRecord(id, recordCharge, false)
}
