package fsm

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// A rewind sets shard time back. It happens only when an operator requests it, to recover after the clocks of all nodes were
// set too far in the future.
//
// A StartRewind entry starts the rewind, and Sweep entries carry it out in bounded steps. The first steps delete what has expired
// at the old time. The later steps set the new time and adjust the timestamps in client windows, in the expiry index and in
// the rows of each data type. Until the rewind ends, shard time does not advance, and new commands and queries are rejected
// without being recorded.

// Rewind is a change of shard time from From back to To. Its methods each convert one kind of stored timestamp. They
// leave 0 unchanged and never return a later time than they were given.
type Rewind struct{ From, To Time }

// Past converts the time of a past event, so that it is still in the past after the rewind.
func (r Rewind) Past(t Time) Time { return min(t, r.To) }

// Deadline converts the end of a duration, such as a TTL. It preserves the remaining time. A deadline that has passed
// stays in the past.
func (r Rewind) Deadline(t Time) Time {
	if t <= r.From {
		return r.Past(t)
	}
	return t - (r.From - r.To)
}

// Date converts an absolute time that a client chose. It changes the time only if it has passed, to keep it in the past.
func (r Rewind) Date(t Time) Time {
	if t <= r.From {
		return r.Past(t)
	}
	return t
}

// Due converts a time t that was stored at setAt and may be either a Deadline or a Date. If setAt is after To, shard time was
// wrong when t was stored, so t is treated as a Deadline. Otherwise it is treated as a Date.
func (r Rewind) Due(t, setAt Time) Time {
	if setAt > r.To {
		return r.Deadline(t)
	}
	return r.Date(t)
}

// RewindTimes converts each of the timestamps in place with method, which is a method of Rewind.
func RewindTimes[T ~int64](method func(Time) Time, times ...*T) {
	for _, t := range times {
		*t = T(method(Time(*t)))
	}
}

// Rewinding reports whether shard time is being set back.
func (a Applied) Rewinding() bool { return a.Rewind != Rewind{} }

const (
	// maxKeysPerRewindStep is the number of keys that one step of a rewind processes. Changing it requires a new feature level.
	maxKeysPerRewindStep = 1024
	// retryHorizon is how long after a rewind a client may still retry a frame from before it, in milliseconds. The
	// deadline of such a frame may now be far in the future, so only the client's stored window prevents a second execution.
	retryHorizon     = 3600 * 1000
	rewindingMessage = "the shard's time is being set back: try again in a moment"
)

// beginRewind applies a StartRewind entry. It has no effect during a restore or another rewind.
func (m *Machine) beginRewind(to Time) {
	if to < m.applied.Time && !m.applied.Rewinding() && !m.Restoring() {
		m.applied.Rewind = Rewind{From: m.applied.Time, To: to}
	}
}

// rejectDuringRewind rejects a frame if a rewind is in progress, and reports whether it did. The timestamps in the rows
// are inconsistent until the rewind ends.
func (m *Machine) rejectDuringRewind(out *FrameOutcome) bool {
	if m.applied.Rewinding() {
		*out = m.rejection(Restoring, rewindingMessage)
	}
	return m.applied.Rewinding()
}

// rewindSome performs the next step of a rewind.
func (m *Machine) rewindSome(tx *Tx) error {
	r := m.applied.Rewind
	if m.applied.Time == r.From {
		// Sweep until nothing is due at the old time. Read the expiry index to find out whether anything is due, because
		// m.earliestExpiry is only a lower bound and differs between replicas.
		first, err := firstExpiry(m.batch, m.sweptTo)
		if err != nil {
			return errors.Join(err, m.sweep(tx))
		}
		if first != 0 && first <= r.From {
			return m.sweep(tx)
		}

		m.applied.Time = r.To
		m.applied.Outage = Outage{}
	}

	// The step reads and writes the batch directly, so write back the caches and empty them.
	m.dropRows()
	m.flushWindows()
	clear(m.clients)
	m.clientBytes = 0
	m.sweptTo = []byte(prefixExpiry)

	keys, err := m.keysToRewind()
	if err != nil {
		return fmt.Errorf("read the rows to rewind: %w", err)
	}

	for i, key := range keys {
		if m.enter(i+1, 0) {
			continue
		}
		if err := m.rewindKey(tx, key); err != nil {
			return err
		}
		tx.op++
	}

	m.enter(0, 0)

	// More keys may follow. Store a cursor that points just past the last key.
	if len(keys) == maxKeysPerRewindStep {
		m.set([]byte(keyRewindCursor), append(keys[len(keys)-1], 0))
		return nil
	}

	m.del([]byte(keyRewindCursor))
	m.applied.Rewind = Rewind{}
	m.earliestExpiry, err = firstExpiry(m.batch, m.sweptTo)
	return err
}

// keysToRewind returns the keys for the next step. The expiry index sorts before the rows of data types, so index entries that
// Type.Rewind adds are not converted a second time.
func (m *Machine) keysToRewind() (keys [][]byte, _ error) {
	from, err := m.batch.Get([]byte(keyRewindCursor))
	if err != nil && !errors.Is(err, kv.ErrNotFound) {
		return nil, err
	}

	err = scan(m.batch, []KeyRange{{prefixWindow, afterTypes}}, string(from), func(key, _ []byte) bool {
		keys = append(keys, bytes.Clone(key))
		return len(keys) < maxKeysPerRewindStep
	})
	return keys, err
}

func (m *Machine) rewindKey(tx *Tx, key []byte) error {
	r := m.applied.Rewind
	if at, typeID, row, ok := splitExpiryKey(key); ok {
		m.del(key)
		m.expireAt(typeID, row, r.Deadline(at)) // the new key does not sort after the old one, so no later step visits it
		return nil
	}

	if bytes.HasPrefix(key, []byte(prefixWindow)) {
		return m.rewindWindow(key)
	}

	t := m.reg.byID[key[0]]
	if t == nil || t.Rewind == nil {
		return nil
	}

	m.current.typeID = t.ID
	tx.typeID = t.ID
	return t.Rewind(tx, key[1:], r)
}

// rewindWindow caps the deadline in a window slot at retryHorizon after the new time, so that the client's record
// expires.
func (m *Machine) rewindWindow(key []byte) error {
	value, err := m.batch.Get(key)
	if err != nil {
		return err
	}

	s, err := decodeWindowSlot(value)
	if err != nil {
		return err
	}

	if latest := m.applied.Rewind.To + retryHorizon; s.deadline > latest {
		s.deadline = latest
		m.set(key, s.append(nil))
	}
	return nil
}
