package fsm

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// Shard time goes back only if an operator asks for it, after all clocks were ahead. A SetBack entry begins a rewind, and
// Sweep entries carry it out in steps. First they delete what has expired at the old time. Then they set the new time, and
// move the times in client windows, in the expiry index and in the rows of each type. Meanwhile shard time stands still, and
// commands and queries are refused without being recorded.

// Rewind is a step of shard time back from From to To. Its methods return the new value of a stored time. They leave 0 as it
// is, and they never return a later time.
type Rewind struct{ From, To Time }

// Past is for the time at which something has happened.
func (r Rewind) Past(t Time) Time { return min(t, r.To) }

// Deadline is for the end of a duration. It keeps the time that remains, and what has passed stays in the past.
func (r Rewind) Deadline(t Time) Time {
	if t <= r.From {
		return r.Past(t)
	}
	return t - (r.From - r.To)
}

// Date is for a time that a caller has chosen. It changes only if it has passed, so that it stays in the past.
func (r Rewind) Date(t Time) Time {
	if t <= r.From {
		return r.Past(t)
	}
	return t
}

// Due is for a time that may be a Deadline or a Date, and was stored at setAt. If shard time was right then, so is t.
func (r Rewind) Due(t, setAt Time) Time {
	if setAt > r.To {
		return r.Deadline(t)
	}
	return r.Date(t)
}

// Move replaces each of the stored times by the result of a method of Rewind.
func Move[T ~int64](method func(Time) Time, times ...*T) {
	for _, t := range times {
		*t = T(method(Time(*t)))
	}
}

// Rewinding reports whether shard time is being set back.
func (a Applied) Rewinding() bool { return a.Rewind != Rewind{} }

const (
	// maxRewound is the number of keys in one step. Changing it needs a new feature level.
	maxRewound = 1024
	// retriesEnd is how long after a rewind a client may still repeat a frame from before it, in milliseconds. The deadline of
	// such a frame no longer stops it, so its record must.
	retriesEnd = 3600 * 1000
	rewinding  = "the shard's time is being set back: try again in a moment"
)

// beginRewind applies a SetBack entry. It has no effect during a restore or another rewind.
func (m *Machine) beginRewind(to Time) {
	if to < m.applied.Time && !m.applied.Rewinding() && !m.Restoring() {
		m.applied.Rewind = Rewind{From: m.applied.Time, To: to}
	}
}

// refuseDuringRewind reports whether it has refused a frame, because the times in the rows do not agree yet.
func (m *Machine) refuseDuringRewind(out *FrameOutcome) bool {
	if m.applied.Rewinding() {
		*out = FrameOutcome{Code: Restoring, Message: rewinding, Index: m.applied.Index, Time: m.applied.Time}
	}
	return m.applied.Rewinding()
}

// rewindSome takes the next step of a rewind.
func (m *Machine) rewindSome(tx *Tx) error {
	r := m.applied.Rewind
	if m.applied.Time == r.From {
		// m.next differs between replicas, because it is only a lower bound.
		if first, err := firstExpiry(m.batch, m.swept); err != nil || (first != 0 && first <= r.From) {
			return errors.Join(err, m.sweep(tx))
		}
		m.applied.Time = r.To
		m.applied.Outage = Outage{}
	}

	// The step reads the store, so nothing may be only in memory.
	m.dropRows()
	m.flushWindows()
	clear(m.clients)
	m.clientBytes = 0
	m.swept = 0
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
	if len(keys) == maxRewound {
		m.set([]byte(keyRewound), append(keys[len(keys)-1], 0))
		return nil
	}

	m.del([]byte(keyRewound))
	m.applied.Rewind = Rewind{}
	m.next, err = firstExpiry(m.batch, 0)
	return err
}

// keysToRewind returns the keys of the next step. The expiry index comes before the rows, which may add entries to it.
func (m *Machine) keysToRewind() (keys [][]byte, _ error) {
	from, err := m.batch.Get([]byte(keyRewound))
	if err != nil && !errors.Is(err, kv.ErrNotFound) {
		return nil, err
	}

	err = scan(m.batch, []Span{{prefixWindow, afterTypes}}, string(from), func(key, _ []byte) bool {
		keys = append(keys, bytes.Clone(key))
		return len(keys) < maxRewound
	})
	return keys, err
}

func (m *Machine) rewindKey(tx *Tx, key []byte) error {
	r := m.applied.Rewind
	if at, typeID, row, ok := splitExpiryKey(key); ok {
		m.del(key)
		m.expireAt(typeID, row, r.Deadline(at)) // the new key is before the old one, so no step finds it again
		return nil
	}

	if bytes.HasPrefix(key, []byte(prefixWindow)) {
		return m.rewindWindow(key)
	}

	t := m.reg.byID[key[0]]
	if t == nil || t.Rewind == nil {
		return nil
	}

	m.at.typeID, tx.typeID = t.ID, t.ID
	return t.Rewind(tx, key[1:], r)
}

func (m *Machine) rewindWindow(key []byte) error {
	value, err := m.batch.Get(key)
	if err != nil {
		return err
	}

	s, err := decodeWindowSlot(value)
	if latest := m.applied.Rewind.To + retriesEnd; err == nil && s.deadline > latest {
		s.deadline = latest
		m.set(key, s.append(nil))
	}
	return err
}
