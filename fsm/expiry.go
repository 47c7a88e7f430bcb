package fsm

import (
	"bytes"
	"fmt"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// MaxSweep is the maximum number of rows that one Sweep entry examines. It keeps sweeps short, because they delay
// commands.
const MaxSweep = 256

// fencedDelay is how long a sweep postpones the rows of a type that is being restored, in milliseconds.
const fencedDelay = 30_000

// expireAt adds a row to the expiry index (I6). Times in the past are replaced by the current shard time.
func (m *Machine) expireAt(typeID uint8, key []byte, at Time) {
	at = max(at, m.applied.Time)
	m.keyBuf = appendExpiryKey(m.keyBuf[:0], at, typeID, key)
	if !inject.On(inject.LoseExpiry) {
		m.set(m.keyBuf, nil)
	}

	// A row that is due now can sort before others of the same millisecond that have already been swept.
	if bytes.Compare(m.keyBuf, m.sweptTo) < 0 {
		m.sweptTo = bytes.Clone(m.keyBuf)
	}
	if m.earliestExpiry == 0 || at < m.earliestExpiry {
		m.earliestExpiry = at
	}
}

// dueRow is an entry of the expiry index whose expiration time has been reached.
type dueRow struct {
	indexKey []byte // the whole key in the expiry index
	typeID   uint8  // 0 for a client record
	key      []byte // the key that was passed to expireAt
}

// sweep processes up to MaxSweep rows whose expiry is due, oldest first.
func (m *Machine) sweep(tx *Tx) error {
	due, err := m.dueRows()
	if err != nil {
		return fmt.Errorf("read expiry index: %w", err)
	}

	for i, row := range due {
		m.del(row.indexKey)
		if m.enter(i+1, 0) {
			continue
		}

		m.current.typeID = row.typeID
		if row.typeID == 0 {
			if err := m.sweepClient(row.key); err != nil {
				return err
			}
			continue
		}

		if m.reg.fenced(&m.restore, row.typeID) {
			m.expireAt(row.typeID, row.key, m.applied.Time+fencedDelay)
			continue
		}

		t, ok := m.reg.byID[row.typeID]
		if !ok || t.Sweep == nil {
			return fmt.Errorf("%w: type %d in the expiry index: upgrade this node", ErrCorrupt, row.typeID)
		}

		tx.typeID = row.typeID
		if err := t.Sweep(tx, row.key); err != nil {
			return err
		}
		tx.op++
	}

	m.enter(0, 0)
	m.earliestExpiry, err = firstExpiry(m.batch, m.sweptTo)
	return err
}

// dueRows returns the index entries to sweep. It starts where the last sweep ended, to avoid iterating over the storage engine's
// tombstones for deleted index entries. The time alone would not do as a position, because a million rows can expire at once.
func (m *Machine) dueRows() ([]dueRow, error) {
	upper := appendExpiryTime([]byte(prefixExpiry), m.applied.Time+1)
	it, err := m.batch.Iter(m.sweptTo, upper)
	if err != nil {
		return nil, err
	}
	defer it.Close()

	var due []dueRow
	for len(due) < MaxSweep && it.Next() {
		index := append([]byte(nil), it.Key()...)
		_, typeID, key, ok := splitExpiryKey(index)
		if !ok {
			return nil, fmt.Errorf("%w: expiry index", ErrCorrupt)
		}
		due = append(due, dueRow{indexKey: index, typeID: typeID, key: key})
	}

	if len(due) > 0 {
		m.sweptTo = bytes.Clone(due[len(due)-1].indexKey)
	}
	return due, it.Err()
}

// firstExpiry returns the earliest time in the expiry index from the given key on, or 0 if there is none.
func firstExpiry(r kv.Reader, from []byte) (Time, error) {
	it, err := r.Iter(from, []byte(afterExpiry))
	if err != nil {
		return 0, err
	}
	defer it.Close()

	if !it.Next() {
		return 0, it.Err()
	}

	at, _, _, ok := splitExpiryKey(it.Key())
	if !ok {
		return 0, fmt.Errorf("%w: expiry index", ErrCorrupt)
	}
	return at, nil
}
