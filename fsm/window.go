package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// The exactly-once window stores the results of each client's last frames, so that a retry gets the first result. It
// follows Ongaro, "Consensus: Bridging Theory and Practice", section 6.3, except that records expire by shard time and
// clients do not register. Each client has MaxWindow slots, and a frame uses slot seq mod MaxWindow. Slots are
// overwritten in place, so a busy client costs at most one small write for each frame and leaves no tombstones.

// windowSlot is the stored result of one frame.
type windowSlot struct {
	seq, ackUpTo uint64
	deadline     Time
	retain       Millis
	fingerprint  uint64 // Frame.Fingerprint
	index        uint64
	time         Time
	// results are encoded by AppendResults. They stay in memory only while the slot is dirty, because few frames are repeated.
	results []byte
	dirty   bool // not in the batch yet
}

// client is the decoded window of one client.
type client struct {
	known bool
	slots [MaxWindow]windowSlot
}

// acked returns the highest acknowledgement among the frames in the window.
func (c *client) acked() uint64 {
	var acked uint64
	for i := range c.slots {
		acked = max(acked, c.slots[i].ackUpTo)
	}
	return acked
}

// expiry returns the time after which no duplicate of a recorded frame can take effect (I5).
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

// OneShot returns a client id, derived from a hash, for a client that sends a single request: one for each idempotency
// key, and for each step that a frame's operation takes in another shard. There are far more such clients than others,
// so they have a limit of their own and cannot use up MaxClients.
func OneShot(hash [16]byte) (id [16]byte) {
	copy(id[len(oneShot):], hash[len(oneShot):])
	id[len(id)-1] |= 1 // the zero id means no client
	return id
}

// oneShot is the prefix of these ids. One in four billion random ids also has it and is counted as a one-shot.
var oneShot = [4]byte{}

func isOneShot(id *[16]byte) bool { return [4]byte(id[:4]) == oneShot }

// remembered returns the counter of records that includes the client's, and the limit for it.
func (m *Machine) remembered(id *[16]byte) (n *uint64, most uint64) {
	if isOneShot(id) {
		return &m.applied.OneShots, MaxOneShots
	}
	return &m.applied.Clients, MaxClients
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

// decodeSlotHeader decodes a slot without its results, which it returns encoded.
func decodeSlotHeader(b []byte) (_ windowSlot, results []byte, _ error) {
	d := wire.NewDecoder(b)
	s := windowSlot{seq: d.Uvarint(), ackUpTo: d.Uvarint(), deadline: Time(d.Varint()), retain: Millis(d.Uvarint())}
	s.fingerprint = d.Uint64()
	s.index, s.time = d.Uvarint(), Time(d.Varint())

	if d.Bad() || s.seq == 0 {
		return windowSlot{}, nil, fmt.Errorf("%w: window slot", ErrCorrupt)
	}
	return s, d.Rest(), nil
}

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

// clientOverhead is roughly the memory that a decoded window uses on top of the size of its results.
const clientOverhead = 1536

// largeResults is the size from which the results of a frame count towards the next flush, like its entry.
const largeResults = 64 << 10

// changedWindow identifies a slot that is not in the batch yet.
type changedWindow struct {
	id   [16]byte
	slot int
}

// flushWindows writes all changed slots to the batch.
func (m *Machine) flushWindows() {
	for _, w := range m.windows {
		s := &m.clients[w.id].slots[w.slot]
		s.dirty = false
		m.key = appendWindowKey(m.key[:0], w.id, w.slot)
		m.value = s.append(m.value[:0])
		m.batch.Set(m.key, m.value)
		m.clientBytes -= len(s.results)
		s.results = nil
	}

	m.windows = m.windows[:0]
}

// loadClient returns the client's window. It reads it from the store if it is not in memory.
func (m *Machine) loadClient(id [16]byte) (*client, error) {
	if c, ok := m.clients[id]; ok && m.clientBytes < m.reg.memory.clients {
		return c, nil
	}

	if m.clientBytes >= m.reg.memory.clients {
		m.flushWindows()
		clear(m.clients) // rare, and cheap to read again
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
		c.known = true
	}

	if err := it.Err(); err != nil {
		return nil, err
	}

	m.clients[id] = c
	m.clientBytes += clientOverhead
	return c, nil
}

// admit decides what happens to a frame (I4). It returns nil if the frame must be executed, and otherwise its outcome:
// the stored results or a refusal. The window is checked before the deadline, so that a late duplicate of an executed
// frame gets its results.
func (m *Machine) admit(c *client, f *Frame) (*FrameOutcome, error) {
	refuse := func(code Code, format string, args ...any) (*FrameOutcome, error) {
		return &FrameOutcome{Code: code, Message: fmt.Sprintf(format, args...), Index: m.applied.Index, Time: m.applied.Time}, nil
	}

	s := &c.slots[f.Seq%MaxWindow]
	if s.seq == f.Seq {
		if s.fingerprint != f.Fingerprint && s.fingerprint != 0 && f.Fingerprint != 0 {
			return refuse(Conflict, "frame %d was already used for a different request", f.Seq)
		}
		return m.replay(f.Client, s)
	}

	acked := c.acked()
	switch {
	case f.Seq <= acked || s.seq > f.Seq:
		return refuse(Stale, "frame %d was already acknowledged", f.Seq)
	case m.applied.Time > f.Deadline:
		return refuse(Expired, "deadline %d passed at shard time %d", f.Deadline, m.applied.Time)
	case s.seq > max(acked, f.AckUpTo):
		return refuse(WindowFull, "frame %d is still unacknowledged", s.seq)
	}

	return nil, nil
}

// replay returns the outcome of the frame in a slot of a client.
func (m *Machine) replay(id [16]byte, s *windowSlot) (*FrameOutcome, error) {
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

// record stores the results of an executed frame in the client's window. room is for a client that has no record yet.
func (m *Machine) record(c *client, f *Frame, room charge, results []byte) error {
	retain := f.Retain
	if room.uncounted {
		retain = 0
	}

	slot := int(f.Seq % MaxWindow)
	if !c.slots[slot].dirty {
		m.windows = append(m.windows, changedWindow{f.Client, slot})
	}
	if len(results) > largeResults {
		m.unflushed += len(results)
	}

	m.clientBytes += len(results) - len(c.slots[slot].results)
	c.slots[slot] = windowSlot{
		seq: f.Seq, ackUpTo: f.AckUpTo, deadline: f.Deadline, retain: retain, fingerprint: f.Fingerprint,
		index: m.applied.Index, time: m.applied.Time, results: results, dirty: true,
	}

	if c.known {
		return nil
	}

	c.known = true
	m.expireAt(0, room.append(f.Client[:]), c.expiry())
	return m.count(f.Client, room, true)
}

// sweepClient deletes a client's record if it has expired. Otherwise it schedules the next check.
func (m *Machine) sweepClient(key []byte) error {
	if len(key) < 16 {
		return fmt.Errorf("%w: client in the expiry index", ErrCorrupt)
	}

	id := [16]byte(key)
	room, err := decodeCharge(key[len(id):])
	if err != nil {
		return err
	}

	c, err := m.loadClient(id)
	if err != nil {
		return err
	}
	if !c.known {
		return nil
	}

	if at := c.expiry(); at > m.applied.Time {
		m.expireAt(0, key, at)
		return nil
	}

	if slices.ContainsFunc(c.slots[:], func(s windowSlot) bool { return s.dirty }) {
		m.flushWindows() // it needs the client, which is deleted below
	}

	for i := range c.slots {
		m.clientBytes -= len(c.slots[i].results)
		if c.slots[i].seq != 0 {
			m.del(appendWindowKey(nil, id, i))
		}
	}

	m.clientBytes -= clientOverhead
	delete(m.clients, id)
	return m.count(id, room, false)
}
