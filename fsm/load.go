package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math"

	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// MaxLoad is the maximum size of Load.Rows.
const MaxLoad = MaxFrameBytes - 1<<10

// Load is the command that stores rows of a backup.
type Load struct {
	Attempt uint64
	// Number counts the commands of an attempt in a group from 1. A repeated command has no effect.
	Number uint64
	// More is true if Rows continues in the next command, for rows that are larger than a frame.
	More bool
	From Origin
	// Rows are encoded by AppendRow.
	Rows []byte
}

// Call returns the command.
func (l *Load) Call() Call {
	body := binary.AppendUvarint(binary.AppendUvarint([]byte{0, 0}, l.Attempt), l.Number)
	if l.More {
		body[0] = 1
	}
	if l.From.Heir {
		body[1] = 1
	}

	body = binary.AppendUvarint(body, uint64(l.From.First))
	return Call{Op: opLoad, Body: append(body, l.Rows...)}
}

// Decode decodes the body of the command.
func (l *Load) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	l.More, l.From.Heir = d.Byte() == 1, d.Byte() == 1
	l.Attempt, l.Number, l.From.First = d.Uvarint(), d.Uvarint(), uint16(d.Uvarint())
	l.Rows = d.Bytes(len(d.Rest()))
	return d.End("load")
}

// AppendRow appends a row, with its key as the machine stores it.
func AppendRow(dst, key, value []byte) []byte {
	dst = append(binary.AppendUvarint(dst, uint64(len(key))), key...)
	return append(binary.AppendUvarint(dst, uint64(len(value))), value...)
}

// ScanBackup calls f for the rows that belong in a backup, starting at the key from, until f returns false. It leaves
// out what means nothing in another Raft group: the position in the log, the members, and the windows of clients.
func ScanBackup(r kv.Reader, from []byte, f func(key, value []byte) bool) error {
	return scan(r, []Span{{KeyRestore, KeyRestore + "\x00"}, {prefixExpiry, afterTypes}}, string(from), f)
}

// OwnerOf returns the data type of a stored row or entry of the expiry index, and the key that the type knows. The type
// is 0 for rows of the machine, which are not restored.
func OwnerOf(stored []byte) (typeID uint8, key []byte, expiry bool) {
	if _, typeID, key, expiry = splitExpiryKey(stored); expiry || len(stored) == 0 {
		return typeID, key, expiry
	}
	return stored[0], stored[1:], false
}

// load may refuse after it has written, unlike other commands. The next attempt clears these rows.
func load(tx *Tx, q *Load) (Restore, error) {
	r := &tx.m.restore
	if err := r.Expect(q.Attempt, Loading); err != nil || q.Number <= r.Loads {
		return Restore{}, err
	}
	if q.Number != r.Loads+1 {
		return Restore{}, Errorf(Conflict, "rows of the restore are missing: run it again")
	}

	r.Loads++
	q.From.Heir = q.From.Heir && tx.Slots().Has(q.From.First) // the node may have missed a split
	err := tx.m.loadRows(tx, q)
	if err != nil {
		r.Phase = Failed
	}

	tx.m.saveRestore()
	return Restore{}, err
}

func pieceKey(n uint8) []byte { return append([]byte(prefixPiece), n) }

func (m *Machine) loadRows(tx *Tx, q *Load) error {
	r := &m.restore
	if q.More {
		if r.Pieces == math.MaxUint8 {
			return Errorf(Invalid, "the backup has a row that is too large")
		}
		m.set(pieceKey(r.Pieces), q.Rows)
		r.Pieces++
		return nil
	}

	var rows []byte
	for n := range r.Pieces {
		piece, err := m.batch.Get(pieceKey(n))
		if err != nil {
			return err
		}
		rows = append(rows, piece...)
		m.del(pieceKey(n))
	}

	r.Pieces = 0
	for d := wire.NewDecoder(append(rows, q.Rows...)); len(d.Rest()) > 0; {
		key := d.Bytes(d.Count(1))
		value := d.Bytes(d.Count(1))
		if d.Bad() {
			return Errorf(Invalid, "the backup has an incomplete row")
		}

		if err := m.loadRow(tx, q.From, key, value); err != nil {
			return err
		}
	}

	return nil
}

func (m *Machine) loadRow(tx *Tx, from Origin, stored, value []byte) error {
	typeID, key, expiry := OwnerOf(stored)
	t := m.reg.byID[typeID]
	if t == nil || (t.Shared == nil && !m.restore.Fences(typeID)) {
		return Errorf(Invalid, "the backup has a row of data type %d, which is not being restored in this group", typeID)
	}

	var err error
	switch tx.typeID = typeID; {
	case len(key) == 0, expiry && (t.Sweep == nil || t.Shared != nil || (t.Sweeps != nil && !t.Sweeps(key))):
		err = ErrCorrupt
	case expiry:
		at, _, _, _ := splitExpiryKey(stored)
		tx.ExpireAt(key, at)
	case t.Load != nil:
		err = t.Load(tx, from, key, value)
	default:
		tx.Set(key, value)
	}

	if errors.Is(err, ErrCorrupt) { // its text may differ between builds
		return Errorf(Invalid, "the backup has a malformed row of %s", t.Name)
	}
	return err
}

// CheckBackup runs Check on the rows that a backup has of a shard with the given slots.
func (t *Type) CheckBackup(rows kv.Reader, slots Slots, now Time) error {
	if t.Check == nil {
		return nil
	}

	// Totals are exact only in shards that have never split, which a backup does not record.
	applied := Applied{Time: now, Half: halfWith(slots)}
	return contain(nil, func() error { return t.Check(withRows{rows, applied.rows()}, now) })
}

// halfWith returns a split that leaves a shard with the given slots.
func halfWith(s Slots) Half {
	switch {
	case s.First > 0:
		return Half{Division: Division{Child: 1, Whole: Slots{0, s.Last}, At: s.First}, Index: 1, Upper: true}
	case s.Last < math.MaxUint16:
		return Half{Division: Division{Child: 1, Whole: Slots{0, math.MaxUint16}, At: s.Last + 1}, Index: 1}
	}
	return Half{}
}

// withRows adds rows that Get finds to a reader.
type withRows struct {
	kv.Reader
	added []kv.Pair
}

func (r withRows) Get(key []byte) ([]byte, error) {
	for _, row := range r.added {
		if bytes.Equal(row.Key, key) {
			return row.Value, nil
		}
	}
	return r.Reader.Get(key)
}
