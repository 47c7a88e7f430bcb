package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math"

	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// MaxLoad is the maximum size of Load.Rows, in bytes. A larger row is sent in pieces.
const MaxLoad = MaxBatchBytes - 1<<10

// Load is the restore command that writes rows from a backup into a Raft group's state.
type Load struct {
	Attempt uint64
	// Number is the command's sequence number within its restore attempt and Raft group, starting at 1. A duplicate has no effect.
	Number uint64
	// More is true if Rows continues in the next command. This is how a row that is larger than MaxLoad is sent in pieces.
	More bool
	From Origin
	// Rows are encoded by AppendRow.
	Rows []byte
}

// Call returns the encoded command.
func (l *Load) Call() Call {
	body := binary.AppendUvarint(binary.AppendUvarint([]byte{0, 0}, l.Attempt), l.Number)
	if l.More {
		body[0] = 1
	}
	if l.From.OwnsFirstSlot {
		body[1] = 1
	}

	body = binary.AppendUvarint(body, uint64(l.From.First))
	return Call{Op: opLoad, Body: append(body, l.Rows...)}
}

// Decode decodes the body of the command.
func (l *Load) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	l.More = d.Byte() == 1
	l.From.OwnsFirstSlot = d.Byte() == 1
	l.Attempt = d.Uvarint()
	l.Number = d.Uvarint()
	l.From.First = uint16(d.Uvarint())
	l.Rows = d.Bytes(len(d.Rest()))
	return d.Finish("load")
}

// AppendRow appends a row to dst in the format of Load.Rows. key is the stored key, which starts with the type's number.
func AppendRow(dst, key, value []byte) []byte {
	dst = append(binary.AppendUvarint(dst, uint64(len(key))), key...)
	return append(binary.AppendUvarint(dst, uint64(len(value))), value...)
}

// ScanBackup calls f for each row that belongs in a backup and whose key is >= from, until f returns false. It omits rows
// that are meaningless in another Raft group, such as the log position, the membership and the client windows.
func ScanBackup(r kv.Reader, from []byte, f func(key, value []byte) bool) error {
	return scan(r, []KeyRange{{KeyRestore, KeyRestore + "\x00"}, {prefixExpiry, afterTypes}}, string(from), f)
}

// OwnerOf returns the data type that owns a stored key, the key without the type's prefix, and whether the stored key is an
// entry of the expiry index. typeID is 0 for the machine's own rows, which are not restored.
func OwnerOf(stored []byte) (typeID uint8, key []byte, expiry bool) {
	if _, typeID, key, expiry = splitExpiryKey(stored); expiry || len(stored) == 0 {
		return typeID, key, expiry
	}
	return stored[0], stored[1:], false
}

// load implements the Load command. Unlike other commands, it may return an *Error after it has written rows. The attempt
// is then marked as failed, and the next attempt clears those rows.
func load(tx *Tx, req *Load) (Restore, error) {
	state := &tx.m.restore
	if err := state.CheckAttempt(req.Attempt, Loading); err != nil {
		return Restore{}, err
	}

	if req.Number <= state.Loads { // a duplicate
		return Restore{}, nil
	}
	if req.Number != state.Loads+1 {
		return Restore{}, Errorf(Conflict, "rows of the restore are missing: run it again")
	}

	state.Loads++
	req.From.OwnsFirstSlot = req.From.OwnsFirstSlot && tx.Slots().Has(req.From.First) // the sender may not know of a recent split
	err := tx.m.loadRows(tx, req)
	if err != nil {
		state.Phase = Failed
	}

	tx.m.saveRestore()
	return Restore{}, err
}

func pieceKey(n uint8) []byte { return append([]byte(prefixPiece), n) }

// loadRows loads the rows of req, preceded by any pieces that earlier commands stored. If req.More is set, it only stores
// req.Rows as another piece.
func (m *Machine) loadRows(tx *Tx, req *Load) error {
	state := &m.restore
	if req.More {
		if state.Pieces == math.MaxUint8 {
			return Errorf(Invalid, "the backup has a row that is too large")
		}
		m.set(pieceKey(state.Pieces), req.Rows)
		state.Pieces++
		return nil
	}

	var rows []byte
	for n := range state.Pieces {
		piece, err := m.batch.Get(pieceKey(n))
		if err != nil {
			return err
		}
		rows = append(rows, piece...)
		m.del(pieceKey(n))
	}

	state.Pieces = 0
	for d := wire.NewDecoder(append(rows, req.Rows...)); len(d.Rest()) > 0; {
		key := d.Bytes(d.Count(1))
		value := d.Bytes(d.Count(1))
		if d.Failed() {
			return Errorf(Invalid, "the backup has an incomplete row")
		}

		if err := m.loadRow(tx, req.From, key, value); err != nil {
			return err
		}
	}

	return nil
}

func (m *Machine) loadRow(tx *Tx, from Origin, stored, value []byte) error {
	typeID, key, expiry := OwnerOf(stored)
	t := m.reg.byID[typeID]
	if t == nil || (t.RestoreHooks == nil && !m.restore.IsFenced(typeID)) {
		return Errorf(Invalid, "the backup has a row of data type %d, which is not being restored in this group", typeID)
	}

	var err error
	tx.typeID = typeID
	switch {
	case len(key) == 0, expiry && !t.acceptsExpiry(key):
		err = ErrCorrupt
	case expiry:
		at, _, _, _ := splitExpiryKey(stored)
		tx.ExpireAt(key, at)
	case t.Load != nil:
		err = t.Load(tx, from, key, value)
	default:
		tx.Set(key, value)
	}

	if errors.Is(err, ErrCorrupt) { // use a fixed message, because the text of err may differ between builds
		return Errorf(Invalid, "the backup has a malformed row of %s", t.Name)
	}
	return err
}

// acceptsExpiry reports whether a backup may contain an entry of the expiry index for key.
func (t *Type) acceptsExpiry(key []byte) bool {
	if t.Sweep == nil || t.RestoreHooks != nil {
		return false
	}
	return t.CanSweep == nil || t.CanSweep(key)
}

// CheckBackup runs Type.Check on the backed-up rows of a shard that owned the given slots.
func (t *Type) CheckBackup(rows kv.Reader, slots SlotRange, now Time) error {
	if t.Check == nil {
		return nil
	}

	// Totals are exact only in a shard that has never split. A backup does not record splits, so assume that there was
	// one.
	applied := Applied{Time: now, LastSplit: syntheticSplit(slots)}
	return catchPanic(nil, func() error { return t.Check(overlayReader{rows, applied.rows()}, now) })
}

// syntheticSplit returns the state of a made-up split after which the shard owns exactly the slots s.
func syntheticSplit(s SlotRange) SplitState {
	switch {
	case s.First > 0:
		return SplitState{SplitSpec: SplitSpec{Child: 1, Whole: SlotRange{0, s.Last}, At: s.First}, Index: 1, Upper: true}
	case s.Last < math.MaxUint16:
		return SplitState{SplitSpec: SplitSpec{Child: 1, Whole: SlotRange{0, math.MaxUint16}, At: s.Last + 1}, Index: 1}
	}
	return SplitState{}
}

// overlayReader overlays rows on a reader. Get finds the added rows, but Iter does not.
type overlayReader struct {
	kv.Reader
	added []kv.Pair
}

func (r overlayReader) Get(key []byte) ([]byte, error) {
	for _, row := range r.added {
		if bytes.Equal(row.Key, key) {
			return row.Value, nil
		}
	}
	return r.Reader.Get(key)
}
